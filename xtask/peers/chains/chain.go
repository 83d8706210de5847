// Which certificates a sample has, and who has signed them.

package main

import (
	"bytes"
	"crypto/ed25519"
	"encoding/asn1"
	"fmt"
	"math/rand/v2"
	"time"
)

// A drawer draws one sample. It has few faults, so that each rule decides some samples alone.
type drawer struct {
	*rand.Rand
	now time.Time
	// One in so many choices is unusual.
	rarity int
	// Whether the authorities limit names, and policies.
	hasConstraints, hasPolicies bool
}

type owner struct {
	name string
	key  ed25519.PrivateKey
}

var keys = func() (keys [8]ed25519.PrivateKey) {
	for at := range keys {
		keys[at] = ed25519.NewKeyFromSeed(bytes.Repeat([]byte{byte(at)}, ed25519.SeedSize))
	}
	return keys
}()

func (d *drawer) oneIn(count int) bool {
	return d.IntN(count) == 0
}

func (d *drawer) rarely() bool {
	return d.oneIn(d.rarity)
}

func pick[T any](d *drawer, choices ...T) T {
	return choices[d.IntN(len(choices))]
}

// usually returns the first choice, and rarely another one.
func usually[T any](d *drawer, usual T, others ...T) T {
	if d.rarely() {
		return pick(d, others...)
	}
	return usual
}

func (d *drawer) sample() (one sample) {
	d.rarity, d.hasConstraints, d.hasPolicies = pick(d, 15, 50, 200), d.oneIn(2), d.oneIn(3)
	authorities := make([]owner, 1+d.IntN(4))
	for at := range authorities {
		// With the name of the one before, it is a new key of that authority.
		authorities[at] = owner{fmt.Sprint("authority ", at-pick(d, 0, 0, 0, 0, 1)), keys[usually(d, at, 0)]}
	}
	own := owner{usually(d, "member", "", authorities[0].name), keys[usually(d, 7, 0)]}
	one.Chain = [][]byte{d.certificate(own, authorities[len(authorities)-1], false)}
	one.Trusted = [][]byte{d.certificate(authorities[0], authorities[0], true)}
	for at, authority := range authorities[1:] {
		one.Chain = append(one.Chain, d.certificate(authority, authorities[at], true))
	}
	// Cross-signing: the authorities and a second root sign each other, also in circles.
	all := append([]owner{{"second root", keys[6]}}, authorities...)
	for d.oneIn(3) {
		one.Chain = append(one.Chain, d.certificate(pick(d, all...), pick(d, all...), true))
		if d.oneIn(2) {
			one.Trusted = append(one.Trusted, d.certificate(all[0], all[0], true))
		}
	}
	if d.oneIn(15) {
		one.Trusted[0] = pick(d, one.Chain...)
	}
	others := one.Chain[1:]
	d.Shuffle(len(others), func(a, b int) { others[a], others[b] = others[b], others[a] })
	if d.rarely() && len(others) > 0 {
		one.Chain = one.Chain[:len(others)]
	}
	if d.oneIn(2) {
		one.ServerName = usually(d, "a.b.example", "A.B.example", "c.b.example", "b.example", "10.0.0.1", "::1")
	}
	return one
}

func (d *drawer) certificate(subject, issuer owner, isAuthority bool) []byte {
	algorithm := sequence(identifier(1, 3, 101, 112))
	var version, extensions []byte
	if stored := usually(d, 2, 0, 0, 1, 3); stored > 0 {
		version = element(0xa0, encoded(stored))
		extensions = element(0xa3, sequence(d.extensions(isAuthority)...))
	}
	signed := sequence(
		version,
		encoded(usually(d, 1+d.Int64N(1<<40), 0, -1)),
		algorithm,
		name(issuer.name),
		sequence(d.date(-time.Hour), d.date(time.Hour)),
		name(subject.name),
		sequence(algorithm, bits(subject.key.Public().(ed25519.PublicKey))),
		extensions,
	)
	return sequence(signed, algorithm, bits(ed25519.Sign(usually(d, issuer.key, keys[5]), signed)))
}

func (d *drawer) date(offset time.Duration) []byte {
	const year = 365 * 24 * time.Hour
	date := d.now.Add(usually(d, offset, 0, time.Second, -time.Second, 60*year, -60*year, -100*year))
	if !d.rarely() {
		return encoded(date)
	}
	// Encodings that RFC 5280 forbids. Go accepts some of them.
	date = date.In(time.FixedZone("", 60*pick(d, 0, 0, 90, -120, 24*60, 25*60)))
	layout := pick(d, "0102150405", "0102150405", "01021504", "0102150405.0") + pick(d, "Z0700", "Z0700", "-0700", "Z07", "")
	if d.oneIn(2) {
		return element(asn1.TagUTCTime, []byte(date.Format("06"+layout)))
	}
	return element(asn1.TagGeneralizedTime, []byte(date.Format("2006"+layout)))
}
