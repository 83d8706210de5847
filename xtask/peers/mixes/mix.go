// Draws a mix: the memory limit, the data, and the loads with their sizes and routes.

package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	kB = 1000
	mB = 1000 * kB
)

// route is how a client reaches the member.
type route string

const (
	direct  route = "gRPC"
	gateway route = "gateway"
	proxied route = "grpc-proxy"
)

// mix is all that a seed determines.
type mix struct {
	// Whether the servers have a memory limit of 256 MiB.
	IsLimited bool    `json:"is_limited"`
	UsesProxy bool    `json:"uses_proxy"`
	Loads     []*load `json:"loads"`
	// Size of the answer to a list.
	listBytes int
}

// load is a group of clients that act together.
type load struct {
	Name  string `json:"name"`
	Words string `json:"words"`
	route route
	// Time from the start of the mix to that of the load.
	delay time.Duration
	// Returns when the healthy clients are done. Frozen clients stay until the program ends.
	run func(*group)
}

// dice has what a kind of load needs to draw its sizes.
type dice struct {
	*rand.Rand
	// About how many bytes the load may have in flight.
	bytes     int
	listBytes int
}

// kind draws one load. It returns the load in words, and the code of its clients.
type kind struct {
	name string
	draw func(dice) (string, func(*group))
}

var kinds = []kind{
	{"frozen watchers", frozenWatchers},
	{"frozen lists", frozenLists},
	{"frozen uploads", frozenUploads},
	{"unread watches", unreadWatches},
	{"handlers", handlers},
	{"many lists", manyLists},
	{"slow uploads", slowUploads},
	{"slow watchers", slowWatchers},
	{"far client", farClient},
	{"burst", burst},
}

func draw(seed uint64, short bool) mix {
	d := dice{Rand: rand.New(rand.NewPCG(seed, 0))}
	m := mix{IsLimited: d.IntN(2) == 0}
	// With these sizes, Go's server stays within the memory of a judged mix for most seeds.
	total := d.between(80*mB, 200*mB)
	m.listBytes = d.between(5, 40) * 100 * kB
	switch {
	case short:
		total, m.listBytes = total/10, m.listBytes/4
	case m.IsLimited:
		total, m.listBytes = total/5, m.listBytes/2
	}
	d.listBytes = m.listBytes

	routes := []route{direct}
	count := d.between(1, 3)
	for _, at := range d.Perm(len(kinds))[:count] {
		l := &load{route: pick(d, direct, direct, gateway, proxied)}
		l.Name = fmt.Sprintf("%s (%s)", kinds[at].name, l.route)
		l.delay = time.Duration(d.IntN(400)) * time.Millisecond
		d.bytes = total / count
		if l.route == gateway {
			// JSON takes several times the memory and the CPU time.
			d.bytes /= 4
		}
		l.Words, l.run = kinds[at].draw(d)
		m.Loads = append(m.Loads, l)
		if !slices.Contains(routes, l.route) {
			routes = append(routes, l.route)
		}
	}
	for _, route := range routes {
		l := &load{Name: fmt.Sprintf("bystanders (%s)", route), route: route}
		l.Words, l.run = bystanders(d)
		m.Loads = append(m.Loads, l)
	}
	m.UsesProxy = slices.Contains(routes, proxied)
	return m
}

// between draws a number. Both ends are possible.
func (d dice) between(least, most int) int {
	return least + d.IntN(most-least+1)
}

// valueBytes draws the size of a large value.
func (d dice) valueBytes() int {
	return pick(d, 100*kB, 300*kB, mB, mB)
}

// count is how many things of this size fit the load, from one to `most`.
func (d dice) count(size, most int) int {
	return min(max(d.bytes/size, 1), most)
}

func pick[T any](d dice, choices ...T) T {
	return choices[d.IntN(len(choices))]
}

// sized prints a number of bytes.
func sized(bytes int) string {
	if bytes < mB {
		return fmt.Sprintf("%d kB", bytes/kB)
	}
	return fmt.Sprintf("%.1f MB", float64(bytes)/mB)
}
