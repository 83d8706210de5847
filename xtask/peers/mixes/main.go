// Command mixes draws a mix of ordinary clients from a seed, and runs it against one member.
//
//	mixes [-short] -seed N                                    prints the mix
//	mixes [-short] -seed N -member ADDRESS [-proxy ADDRESS]   runs it, and prints what each healthy client saw
//
// The output is one line of JSON. `cargo xtask compare clients` starts the servers and judges the figures.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"time"
)

// Longest time for a mix. It is well above the waits that the workflow accepts.
const (
	timeout      = 12 * time.Second
	shortTimeout = 30 * time.Second
)

func main() {
	seed := flag.Uint64("seed", 0, "determines the mix")
	short := flag.Bool("short", false, "draws smaller loads, and waits longer for them")
	member := flag.String("member", "", "host and port of an empty member")
	proxy := flag.String("proxy", "", "host and port of its grpc-proxy")
	flag.Parse()

	mix := draw(*seed, *short)
	if *member == "" {
		check(json.NewEncoder(os.Stdout).Encode(mix))
		return
	}
	if mix.UsesProxy && *proxy == "" {
		check(fmt.Errorf("mix %d needs -proxy", *seed))
	}
	limit := timeout
	if *short {
		limit = shortTimeout
	}
	check(fill(*member, mix.listBytes))
	check(json.NewEncoder(os.Stdout).Encode(play(mix, *member, *proxy, limit)))
}

// check ends the program at an error that is not a finding about the server's clients.
func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
