// Runs lookups through Go's resolver, as the oracle for `cargo xtask interop dns`.
//
// Each argument is HOST, ptr:ADDRESS or srv:NAME, and produces one line, which is empty if the lookup fails.
package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
)

// etcd's releases are built without cgo.
var resolver = net.Resolver{PreferGo: true}

func main() {
	for _, argument := range os.Args[1:] {
		fmt.Println(strings.Join(lookup(context.Background(), argument), " "))
	}
}

// If only some records are valid, Go returns them along with an error. etcd then uses PTR records, but not SRV records.
func lookup(ctx context.Context, argument string) (found []string) {
	switch kind, rest, _ := strings.Cut(argument, ":"); kind {
	case "ptr":
		names, _ := resolver.LookupAddr(ctx, rest)
		for _, name := range names {
			found = append(found, strings.TrimSuffix(name, "."))
		}
	case "srv":
		_, services, err := resolver.LookupSRV(ctx, "", "", rest)
		if err != nil {
			return nil
		}
		for _, service := range services {
			found = append(found, fmt.Sprintf("%s:%d", strings.TrimSuffix(service.Target, "."), service.Port))
		}
		// Go shuffles records of equal priority.
		slices.Sort(found)
	default:
		addresses, _ := resolver.LookupIPAddr(ctx, argument)
		for _, address := range addresses {
			found = append(found, address.IP.String())
		}
	}
	return found
}
