// Draws chains of certificates at random, and prints what Go's verifier says about each as a line of JSON.
//
// Usage: chains SEED COUNT UNIX_TIME
package main

import (
	"bufio"
	"crypto/x509"
	"encoding/json"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"time"
)

// A sample is what one side of a handshake trusts, and what the other side shows.
type sample struct {
	Trusted [][]byte `json:"trusted"`
	Chain   [][]byte `json:"chain"`
	// The name that a client expects of a server. Empty if the chain is that of a client.
	ServerName string `json:"server_name,omitempty"`
	// Empty if Go accepts the chain.
	Refusal string `json:"refusal,omitempty"`
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: chains SEED COUNT UNIX_TIME")
	}
	seed, count, now := argument(1), argument(2), time.Unix(int64(argument(3)), 0).UTC()
	out := bufio.NewWriter(os.Stdout)
	for number := range count {
		one := (&drawer{Rand: rand.New(rand.NewPCG(seed, number)), now: now}).sample()
		if err := verify(one, now); err != nil {
			one.Refusal = err.Error()
		}
		if err := json.NewEncoder(out).Encode(one); err != nil {
			log.Fatal(err)
		}
	}
	if err := out.Flush(); err != nil {
		log.Fatal(err)
	}
}

func argument(at int) uint64 {
	number, err := strconv.ParseUint(os.Args[at], 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return number
}

// verify judges a chain with the options that crypto/tls uses.
func verify(one sample, now time.Time) error {
	options := x509.VerifyOptions{
		Roots:         x509.NewCertPool(),
		Intermediates: x509.NewCertPool(),
		CurrentTime:   now,
		DNSName:       one.ServerName,
	}
	if one.ServerName == "" {
		options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	}
	for _, der := range one.Trusted {
		if root, err := x509.ParseCertificate(der); err == nil {
			options.Roots.AddCert(root)
		}
	}
	for _, der := range one.Chain[1:] {
		intermediate, err := x509.ParseCertificate(der)
		if err != nil {
			return err
		}
		options.Intermediates.AddCert(intermediate)
	}
	own, err := x509.ParseCertificate(one.Chain[0])
	if err == nil {
		_, err = own.Verify(options)
	}
	return err
}
