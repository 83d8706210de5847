package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
)

// A sample holds CPU and wall time in µs per operation, and peak memory in MB.
type sample struct{ cpu, wall, peak float64 }

// A side is one implementation, with the processes of the current group.
type side struct {
	*clientv3.Client // of url

	name, bin, dir string
	url            string      // of the member or proxy that the rows use
	urls           []string    // of all members
	tls            *tls.Config // nil without TLS
	http           *http.Client
	started        []*exec.Cmd
	measured       []*exec.Cmd
	ctx            context.Context // ends with the round
	sample         sample          // of the last round
}

func newSide(name, bin string) *side {
	return &side{name: name, bin: must(filepath.Abs(bin)), dir: must(os.MkdirTemp("", "features-")), ctx: context.Background()}
}

func (s *side) close() {
	if s.Client != nil {
		s.Close()
	}
	for _, cmd := range s.started {
		cmd.Process.Kill()
		cmd.Wait()
	}
	os.RemoveAll(s.dir)
}

func (s *side) attempt(round func()) error {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	s.ctx = ctx
	return try(round)
}

func (s *side) path(name string) string { return filepath.Join(s.dir, name) }

// start runs a program until the group ends.
func (s *side) start(program string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(s.bin, program), args...)
	log := must(os.CreateTemp(s.dir, "log"))
	defer log.Close()
	cmd.Dir, cmd.Stderr = s.dir, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(cmd.Start())
	s.started = append(s.started, cmd)
	return cmd
}

var lastPort = 20000

// freeAddress stays below the ephemeral ports, which a client could take before the server listens.
func freeAddress() string {
	for {
		lastPort++
		if l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", lastPort)); err == nil {
			defer l.Close()
			return l.Addr().String()
		}
	}
}

// cluster starts the members, and connects to the first.
func (s *side) cluster(members int, flags ...string) {
	scheme := "http://"
	if s.tls != nil {
		scheme = "https://"
	}
	var peers []string
	for i := range members {
		peers = append(peers, fmt.Sprintf("m%d=http://%s", i, freeAddress()))
	}
	s.urls, s.measured = nil, nil
	dir := must(os.MkdirTemp(s.dir, "cluster"))
	for _, entry := range peers {
		name, peer, _ := strings.Cut(entry, "=")
		url := scheme + freeAddress()
		s.urls = append(s.urls, url)
		s.measured = append(s.measured, s.start("etcd", append([]string{
			"--name", name, "--data-dir", filepath.Join(dir, name), "--initial-cluster", strings.Join(peers, ","),
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--listen-client-urls", url, "--advertise-client-urls", url,
		}, flags...)...))
	}
	s.use(s.urls[0])
}

// use directs the rows to a URL, and waits until it answers.
func (s *side) use(url string) {
	if s.Client != nil {
		s.Close()
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		_, address, _ := strings.Cut(url, "://")
		conn, err := net.Dial("tcp", address)
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(deadline) {
			panic(err)
		}
	}
	s.url = url
	s.http = &http.Client{Transport: &http.Transport{TLSClientConfig: s.tls.Clone(), DisableCompression: true, MaxIdleConnsPerHost: 64}}
	s.Client = s.connect("")
	ctx, cancel := context.WithTimeout(s.ctx, time.Minute)
	defer cancel()
	must(s.Get(ctx, "ready"))
}

// connect returns a new client, which logs in if user is not empty. A user's password is their name.
func (s *side) connect(user string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints: []string{s.url}, TLS: s.tls, Username: user, Password: user,
		DialTimeout: time.Minute, MaxCallSendMsgSize: 16 << 20, Logger: zap.NewNop(),
	}))
}

// settle is longer than the interval of database commits, so that they are charged to the row that caused them.
const settle = 130 * time.Millisecond

// measure samples a job that consists of ops operations.
func (s *side) measure(ops int, job func()) {
	time.Sleep(settle)
	var cpu time.Duration
	for _, cmd := range s.measured {
		pid := cmd.Process.Pid
		check(os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0)) // resets the peak
		cpu -= cpuTime(pid)
		if *showPids {
			fmt.Fprintln(os.Stderr, s.name, pid)
		}
	}
	begin := time.Now()
	job()
	wall := time.Since(begin)
	time.Sleep(settle)
	peak := 0.0
	for _, cmd := range s.measured {
		cpu += cpuTime(cmd.Process.Pid)
		peak = max(peak, peakMemory(cmd.Process.Pid))
	}
	s.record(ops, cpu, wall, peak)
}

func (s *side) record(ops int, cpu, wall time.Duration, peak float64) {
	s.sample = sample{cpu.Seconds() * 1e6 / float64(ops), wall.Seconds() * 1e6 / float64(ops), peak}
}

// repeat samples ops calls of op by concurrent clients.
func (s *side) repeat(ops, clients int, op func(i int)) {
	s.measure(ops, func() { parallel(ops, clients, op) })
}

// tool samples runs of a program, instead of the server. The function returns the command line of each run.
func (s *side) tool(runs int, command func() []string) {
	var cpu, wall time.Duration
	peak := 0.0
	for range runs {
		args := command()
		cmd := exec.CommandContext(s.ctx, filepath.Join(s.bin, args[0]), args[1:]...)
		var messages strings.Builder
		cmd.Dir, cmd.Stderr, cmd.Stdout = s.dir, &messages, discard{}
		begin := time.Now()
		check(cmd.Start())
		done := make(chan error)
		go func() { done <- cmd.Wait() }()
		for running := true; running; {
			select {
			case err := <-done:
				if running = false; err != nil {
					panic(fmt.Sprintf("%v: %q", err, messages.String()))
				}
			case <-time.After(2 * time.Millisecond):
				// The peak that wait4 reports would include that of this process.
				peak = max(peak, peakMemory(cmd.Process.Pid))
			}
		}
		wall += time.Since(begin)
		cpu += cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	}
	s.record(runs, cpu, wall, peak)
}

// discard makes a tool write to a pipe, as in a script.
type discard struct{}

func (discard) Write(p []byte) (int, error) { return len(p), nil }

// cpuTime reads the clock that clock_getcpuclockid(3) would return. It includes threads that have ended.
func cpuTime(pid int) time.Duration {
	var t unix.Timespec
	check(unix.ClockGettime(int32(^pid<<3|2), &t))
	return time.Duration(t.Nano())
}

// peakMemory returns MB, or 0 if the process has ended.
func peakMemory(pid int) (peak float64) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	fmt.Sscan(rest, &peak)
	return peak * 1024 / 1e6
}

// parallel calls op with each number below ops, from concurrent clients.
func parallel(ops, clients int, op func(i int)) {
	var next atomic.Int64
	var wg sync.WaitGroup
	errs := make([]error, clients)
	for client := range clients {
		wg.Go(func() {
			errs[client] = try(func() {
				for i := int(next.Add(1)) - 1; i < ops; i = int(next.Add(1)) - 1 {
					op(i)
				}
			})
		})
	}
	wg.Wait()
	check(cmp.Or(errs...))
}

func key(prefix string, i int) string { return fmt.Sprintf("%s%06d", prefix, i) }

// text returns random letters.
func text(length int) string {
	b := make([]byte, length)
	for i := range b {
		b[i] = 'a' + byte(rand.N(26))
	}
	return string(b)
}

var value, megabyte = text(256), text(1 << 20)

var lastPrefix int

// fresh returns a prefix that has never been used.
func fresh() string {
	lastPrefix++
	return key("/fresh", lastPrefix) + "/"
}

// fill puts keys with 256-byte values, in the same scattered order on both sides, and returns the last revision.
func (s *side) fill(prefix string, keys int, opts ...clientv3.OpOption) int64 {
	order := rand.New(rand.NewPCG(*seed, 1)).Perm(keys)
	parallel((keys+99)/100, 8, func(batch int) {
		var ops []clientv3.Op
		for _, i := range order[batch*100 : min(keys, batch*100+100)] {
			ops = append(ops, clientv3.OpPut(key(prefix, i), text(256), opts...))
		}
		must(s.Txn(s.ctx).Then(ops...).Commit())
	})
	return s.revision()
}

func (s *side) revision() int64 { return must(s.Get(s.ctx, "ready")).Header.Revision }

func oneMember(s *side) { s.cluster(1) }

// maintenance uses the client's connection, whereas the client's own methods dial for each request.
func (s *side) maintenance() clientv3.Maintenance {
	return clientv3.NewMaintenanceFromMaintenanceClient(clientv3.RetryMaintenanceClient(s.Client, s.ActiveConnection()), s.Client)
}
