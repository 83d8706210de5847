// Command features measures many features of two etcd implementations, each briefly, and prints a table.
//
//	features [FLAG…] OURS_BIN_DIR ETCD_BIN_DIR [ROW…]
//
// Each directory holds etcd, etcdctl and etcdutl. ROW is the start of a row's name, such as "watch/"; without
// one, all rows run. A figure that misses its goal is bold, and makes the exit status 1, as does a failed row. Linux only.
//
// The main figure is CPU time per operation, because it changes least on a busy machine. It counts the servers,
// except that the rows of a proxy or a tool count only that program. The two sides take turns, and each figure is
// the median of the rounds. Memory is the peak resident set during the row, which for etcd includes mapped pages
// of its database. A row that ends in a number runs at two sizes, and "growth" is the cost of one operation at the
// larger size divided by that at the smaller one.
//
// The seed chooses the sizes and the order in which keys are written, so that no fix is tuned to one input. Data
// goes to $TMPDIR, which should be on a real disk, and is deleted.
package main

import (
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
)

// The highest acceptable cost at ten times the size, relative to the smaller one.
const maxGrowth = 15

// limits returns the highest acceptable ratios of our CPU time and wall time to etcd's.
func limits(name string) (cpu, wall float64) {
	switch {
	case strings.HasSuffix(name, "-login"): // both servers mostly run bcrypt
		return 1.05, 1.05
	case name == "cluster/idle-watches-leases", name == "lease/grant-put-expire": // the wall time is a fixed wait
		return 0.5, math.Inf(1)
	}
	return 0.5, 1
}

var (
	rounds   = flag.Int("rounds", 3, "measurements of each row on each side")
	seed     = flag.Uint64("seed", 1, "chooses the sizes and the order of the keys")
	showPids = flag.Bool("pids", false, "print the measured processes at the start of each measurement")
)

// A group is a list of rows that share their servers.
type group struct {
	setup func(s *side)
	rows  []row
}

// A row prepares what it needs, calls one of the side's measuring methods once, and cleans up.
type row struct {
	name, unit string
	sizes      []int // nil if the row has only one
	run        func(s *side, size int)
}

func main() {
	flag.Parse()
	if flag.NArg() < 2 || *rounds < 1 {
		fmt.Fprintln(os.Stderr, "usage: features [-seed N] [-rounds N] [-pids] OURS_BIN_DIR ETCD_BIN_DIR [ROW…]")
		os.Exit(2)
	}
	fmt.Println("| row | per | CPU µs, ours / etcd | ratio | growth | wall µs | peak MB |")
	fmt.Println("|---|---|---|---|---|---|---|")
	ok := true
	for _, g := range slices.Concat(kvGroups, watchGroups, leaseGroups, securityGroups, serviceGroups, toolGroups) {
		g.rows = slices.DeleteFunc(g.rows, func(r row) bool { return !wanted(r.name, flag.Args()[2:]) })
		if len(g.rows) > 0 {
			ok = g.run(flag.Arg(0), flag.Arg(1)) && ok
		}
	}
	if !ok {
		os.Exit(1)
	}
}

// scaled returns a size between 70% and 100% of the nominal one. The seed chooses the factor, which is the same for all.
func scaled(size int) int {
	return size * (70 + rand.New(rand.NewPCG(*seed, 0)).IntN(31)) / 100
}

func wanted(name string, prefixes []string) bool {
	return len(prefixes) == 0 || slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(name, p) })
}

// run prints the group's rows, and reports whether all of them are within the limit.
func (g group) run(oursDir, etcdDir string) bool {
	sides := [2]*side{newSide("ours", oursDir), newSide("etcd", etcdDir)}
	for _, s := range sides {
		defer s.close()
		if err := try(func() { g.setup(s) }); err != nil {
			fmt.Printf("| %s, … | set-up FAILED on %s: %v |\n", g.rows[0].name, s.name, err)
			return false
		}
	}
	ok := true
	for _, r := range g.rows {
		sizes := r.sizes
		if sizes == nil {
			sizes = []int{0}
		}
		var smaller [2]sample
		for i, size := range sizes {
			size = scaled(size)
			name, growth := r.name, ""
			if size > 0 {
				name += " " + strconv.Itoa(size)
			}
			both, err := r.compare(sides, size)
			if err != nil {
				fmt.Printf("| %s | FAILED on %v |\n", name, err)
				ok = false
				break
			}
			ours, etcd := both[0], both[1]
			mark := func(text string, isMissed bool) string {
				if !isMissed {
					return text
				}
				ok = false
				return "**" + text + "**"
			}
			if i > 0 {
				factor := ours.cpu / smaller[0].cpu
				growth = mark(fmt.Sprintf("%.1f / %.1f", factor, etcd.cpu/smaller[1].cpu), factor > maxGrowth)
			}
			maxCPU, maxWall := limits(r.name)
			ratio := mark(strconv.FormatFloat(ours.cpu/etcd.cpu, 'g', 3, 64), ours.cpu > maxCPU*etcd.cpu)
			wall := mark(pair(ours.wall, etcd.wall), ours.wall > maxWall*etcd.wall)
			fmt.Printf("| %s | %s | %s | %s | %s | %s | %s |\n", name, r.unit, pair(ours.cpu, etcd.cpu), ratio, growth,
				wall, pair(ours.peak, etcd.peak))
			smaller = both
		}
	}
	return ok
}

// compare runs the row on the two sides in turn, and returns the medians.
func (r row) compare(sides [2]*side, size int) (medians [2]sample, err error) {
	var samples [2][]sample
	for round := range *rounds {
		for turn := range 2 {
			i := (round + turn) % 2
			if err := sides[i].attempt(func() { r.run(sides[i], size) }); err != nil {
				return medians, fmt.Errorf("%s: %w", sides[i].name, err)
			}
			samples[i] = append(samples[i], sides[i].sample)
		}
	}
	for i, all := range samples {
		medians[i] = sample{
			cpu:  median(all, func(s sample) float64 { return s.cpu }),
			wall: median(all, func(s sample) float64 { return s.wall }),
			peak: median(all, func(s sample) float64 { return s.peak }),
		}
	}
	return medians, nil
}

func median(samples []sample, field func(sample) float64) float64 {
	var values []float64
	for _, s := range samples {
		values = append(values, field(s))
	}
	slices.Sort(values)
	return values[len(values)/2]
}

func pair(ours, etcd float64) string {
	if min(ours, etcd) < 10 {
		return fmt.Sprintf("%.1f / %.1f", ours, etcd)
	}
	return fmt.Sprintf("%.0f / %.0f", ours, etcd)
}

// Rows fail by panicking, and try turns that into an error.
func try(f func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%v", cause)
		}
	}()
	f()
	return nil
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// expect makes sure that both sides did the whole job.
func expect[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}
