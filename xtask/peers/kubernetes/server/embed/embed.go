// Package embed replaces etcd's package of the same name in Kubernetes' storage tests. Instead of running a server
// inside the test binary, it starts the binary that EMBED_SERVER names as a child process.
//
// This module contains no server code, so a test cannot fall back to upstream etcd.
package embed

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	serverVariable = "EMBED_SERVER"
	// Both node-bin and etcd log this message once they accept requests.
	readyMessage = "ready to serve client requests"
	// Matches the time for which the tests wait for an embedded server.
	startTimeout = time.Minute
	// Longer log lines are forwarded in several chunks.
	logChunkBytes = 64 << 10
)

// Etcd is a running server process. It also stands in for etcd's server and cluster types, of which the tests call
// only a few methods.
type Etcd struct {
	// Server points back to this value.
	Server *Etcd

	cmd        *exec.Cmd
	clientURLs []string
	closing    atomic.Bool
	ready      chan struct{}
	exited     chan struct{}
	errs       chan error
}

// StartEtcd starts the server and waits until it is ready.
func StartEtcd(cfg *Config) (*Etcd, error) {
	binary := os.Getenv(serverVariable)
	if binary == "" {
		return nil, fmt.Errorf("set %s to the path of the server binary", serverVariable)
	}
	e := &Etcd{
		cmd:    exec.Command(binary, cfg.flags()...),
		ready:  make(chan struct{}),
		exited: make(chan struct{}),
		errs:   make(chan error, 1),
	}
	// An embedded etcd ignores the environment, and a variable such as ETCD_WAL_DIR would point at real data.
	e.cmd.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "ETCD_")
	})
	e.Server = e
	for _, u := range cfg.AdvertiseClientUrls {
		e.clientURLs = append(e.clientURLs, u.String())
	}
	log, err := e.cmd.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := e.cmd.Start(); err != nil {
		return nil, err
	}
	go e.supervise(log)

	select {
	case <-e.ready:
		// The workflow counts these lines to prove which binary the tests ran against.
		fmt.Fprintf(os.Stderr, "embed: started %s\n", e.cmd.Path)
		return e, nil
	case err := <-e.errs:
		return nil, err
	case <-time.After(startTimeout):
		e.Close()
		return nil, fmt.Errorf("%s did not log %q within %v", binary, readyMessage, startTimeout)
	}
}

// supervise forwards the server's log until the process exits, and reports any exit that Close did not cause.
// Readiness comes from the log because a probe of the port could be answered by the server of a parallel test.
func (e *Etcd) supervise(log io.Reader) {
	defer close(e.exited)
	defer close(e.errs)

	lines, isReady := bufio.NewReaderSize(log, logChunkBytes), false
	for {
		line, _, err := lines.ReadLine()
		if err != nil {
			break
		}
		fmt.Fprintf(os.Stderr, "%s\n", line)
		if !isReady && strings.Contains(string(line), readyMessage) {
			isReady = true
			close(e.ready)
		}
	}
	if err := e.cmd.Wait(); e.cmd.ProcessState == nil {
		e.errs <- fmt.Errorf("cannot wait for the server: %w", err)
		return
	}
	status := e.cmd.ProcessState.Sys().(syscall.WaitStatus)
	if !e.closing.Load() || status.Signal() != syscall.SIGKILL {
		e.errs <- fmt.Errorf("the server exited unexpectedly: %v", e.cmd.ProcessState)
	}
}

// Close kills the server and waits for it to exit. The tests discard the data directory, so a graceful shutdown would
// only add the time it takes to drain the watches that they leave open.
func (e *Etcd) Close() {
	e.closing.Store(true)
	// This fails only if the process has already exited, which supervise reports.
	_ = e.cmd.Process.Kill()
	<-e.exited
}

// Stop is the same as Close.
func (e *Etcd) Stop() { e.Close() }

// Err delivers an error if the server exits on its own, which fails the test. It is closed after the process exits.
func (e *Etcd) Err() <-chan error { return e.errs }

// ReadyNotify returns a channel that is closed once the server is ready.
func (e *Etcd) ReadyNotify() <-chan struct{} { return e.ready }

// Cluster returns the cluster, whose only member is this server.
func (e *Etcd) Cluster() *Etcd { return e }

// ClientURLs returns the advertised client URLs.
func (e *Etcd) ClientURLs() []string { return e.clientURLs }
