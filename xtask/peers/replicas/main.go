// Measures a cluster of three on one of Go's raft libraries, for `cargo xtask bench replica`.
//
// Usage: replicas LIBRARY DIR CLIENTS MILLISECONDS STATE_BYTES PORT PORT PORT. It prints one line of JSON, as the bench
// target of raft-node-replica does.
package main

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"
)

const (
	commandBytes = 256
	warmUp       = 500 * time.Millisecond
)

// Commands between two snapshots, as ours has by default.
const snapshotCommands = 100_000

// ballast only makes the snapshots large.
var ballast []byte

func writeState(to io.Writer, sum uint64) error {
	if err := binary.Write(to, binary.BigEndian, sum); err != nil {
		return err
	}
	_, err := to.Write(ballast)
	return err
}

func readState(from io.Reader, sum *uint64) error {
	if err := binary.Read(from, binary.BigEndian, sum); err != nil {
		return err
	}
	_, err := io.Copy(io.Discard, from)
	return err
}

// A propose returns when the leader has applied the command.
type propose func(command []byte) error

func main() {
	library, dir := os.Args[1], os.Args[2]
	clients, length := must(strconv.Atoi(os.Args[3])), must(time.ParseDuration(os.Args[4]+"ms"))
	ballast = bytes.Repeat([]byte{1}, must(strconv.Atoi(os.Args[5])))
	var addresses []string
	for _, port := range os.Args[6:] {
		addresses = append(addresses, "127.0.0.1:"+port)
	}
	var leader propose
	switch library {
	case "hashicorp":
		leader = startHashicorp(dir, addresses)
	case "dragonboat", "dragonboat-tan":
		leader = startDragonboat(dir, addresses, library == "dragonboat-tan")
	default:
		log.Fatalf("unknown library %s", library)
	}
	load(leader, clients, warmUp)
	begun, cpu := time.Now(), cpuTime()
	times := load(leader, clients, length)
	took, cpu := time.Since(begun), cpuTime()-cpu
	slices.Sort(times)
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"commands": len(times),
		"ns":       took,
		"cpu_ns":   cpu,
		"p50_ns":   times[len(times)/2],
		"p99_ns":   times[len(times)*99/100],
		"max_ns":   times[len(times)-1],
	}))
}

// load lets each client propose one command after the other. It returns the time of each command.
func load(leader propose, clients int, length time.Duration) []time.Duration {
	end, times := time.Now().Add(length), make([][]time.Duration, clients)
	var group sync.WaitGroup
	for client := range clients {
		group.Go(func() {
			for begun := time.Now(); begun.Before(end); {
				check(leader(make([]byte, commandBytes)))
				now := time.Now()
				times[client], begun = append(times[client], now.Sub(begun)), now
			}
		})
	}
	group.Wait()
	return slices.Concat(times...)
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// await waits for the first election.
func await(found func() propose) propose {
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if leader := found(); leader != nil {
			return leader
		}
	}
	log.Fatal("no leader within a minute")
	return nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
