// The extensions of one certificate.

package main

import "net/netip"

// The last number of each extension's identifier below 2.5.29.
const (
	subjectKeyID      = 14
	keyUsage          = 15
	alternativeNames  = 17
	basicConstraints  = 19
	nameConstraints   = 30
	policies          = 32
	policyMappings    = 33
	authorityKeyID    = 35
	policyConstraints = 36
	extendedKeyUsage  = 37
	inhibitAnyPolicy  = 54
	unknown           = 99
)

func (d *drawer) extensions(isAuthority bool) (list [][]byte) {
	add := func(isPresent bool, number int, isCritical bool, value []byte) {
		if isPresent == d.rarely() {
			return
		}
		var mark []byte
		if isCritical != d.rarely() {
			mark = encoded(true)
		}
		if d.rarely() && d.oneIn(2) {
			value[d.IntN(len(value))] ^= 1 << d.IntN(8)
		}
		list = append(list, sequence(identifier(2, 5, 29, number), mark, element(tagOctets, value)))
	}
	pathLength := pick(d, nil, nil, nil, encoded(usually(d, 3, -1)), encoded(d.IntN(4)))
	add(isAuthority, basicConstraints, true, sequence(usually(d, encoded(true), nil, encoded(false)), pathLength))
	add(d.oneIn(2), keyUsage, true, bits(usually(d, []byte{0x84}, []byte{0x80}, []byte{0}, []byte{0, 0x80})))
	add(!isAuthority || d.oneIn(6), extendedKeyUsage, false, d.usages())
	add(!isAuthority || d.oneIn(6), alternativeNames, false, d.names())
	add(isAuthority && d.hasConstraints && d.oneIn(2), nameConstraints, d.oneIn(2), d.constraints())
	add(d.oneIn(4), subjectKeyID, false, element(tagOctets, []byte{byte(d.IntN(2))}))
	add(d.oneIn(4), authorityKeyID, false, sequence(element(0x80, []byte{byte(d.IntN(2))})))
	add(false, pick(d, unknown, keyUsage), d.oneIn(2), bits([]byte{0x84}))
	if d.hasPolicies {
		skip := func(tag byte) []byte { return pick(d, nil, element(tag, []byte{usually(d, byte(d.IntN(3)), 0xff)})) }
		first := d.IntN(3)
		add(!d.oneIn(8), policies, d.oneIn(2), sequence(sequence(policy(first)), pick(d, nil, sequence(policy(first+1)))))
		add(d.oneIn(4), policyMappings, true, sequence(sequence(policy(usually(d, 1+d.IntN(2), 0)), policy(1+d.IntN(2)))))
		add(d.oneIn(2), policyConstraints, true, sequence(skip(0x80), skip(0x81)))
		add(d.oneIn(4), inhibitAnyPolicy, true, encoded(d.IntN(3)))
	}
	return list
}

// policy 0 is anyPolicy.
func policy(number int) []byte {
	return identifier(2, 5, 29, 32, number)
}

// some joins up to `most` drawn elements.
func (d *drawer) some(most int, draw func() []byte) (joined []byte) {
	for range d.IntN(most + 1) {
		joined = append(joined, draw()...)
	}
	return joined
}

func (d *drawer) usages() []byte {
	server, client := identifier(1, 3, 6, 1, 5, 5, 7, 3, 1), identifier(1, 3, 6, 1, 5, 5, 7, 3, 2)
	if !d.oneIn(4) {
		return sequence(server, client)
	}
	anyUsage, code := identifier(2, 5, 29, 37, 0), identifier(1, 3, 6, 1, 5, 5, 7, 3, 3)
	return sequence(d.some(2, func() []byte { return pick(d, server, client, anyUsage, code, identifier(1, 2, 3)) }))
}

func (d *drawer) domain() string {
	usual := pick(d, "example", "b.example", "a.b.example", "c.b.example", "B.Example", "ab.example", "other")
	return usually(d, usual, "", ".", "example.", "a..example", "*", "*.example", "a*.b.example", "a b", "10.0.0.1", "\xe4")
}

func (d *drawer) address() []byte {
	text := pick(d, "10.0.0.1", "10.1.0.1", "192.0.2.1", "::1", "::ffff:10.0.0.1", "2001:db8::1")
	return usually(d, netip.MustParseAddr(text).AsSlice(), []byte{10, 0, 0})
}

func (d *drawer) mailbox() string {
	return usually(d, pick(d, "a", "A", "b"), "", `"a"`, `"a b"`, `\a`, "a..b", "a@b") + "@" + d.domain()
}

func (d *drawer) names() []byte {
	own := usually(d, pick(d, "a.b.example", "*.b.example"), "A.b.EXAMPLE", "*.*.example", "*.example", "a.b.example.")
	return sequence(element(tagDNS, []byte(own)), d.some(2, func() []byte {
		uri := "spiffe://" + usually(d, "", "user@", "[") + d.domain() + usually(d, "/a", ":1/a", ":x", "/%zz", "?a#b")
		return pick(d,
			element(tagDNS, []byte(pick(d, "", "", "*.")+d.domain())),
			element(tagIP, d.address()),
			element(tagEmail, []byte(d.mailbox())),
			element(tagURI, []byte(usually(d, uri, "urn:a:b", "https://[::1]/", "a/b", ""))),
			element(tagDirectory, name("a")),
		)
	}))
}

func (d *drawer) constraints() []byte {
	subtree := func() []byte {
		domain, base := []byte(pick(d, "", "", ".")+d.domain()), d.address()
		mask := make([]byte, len(base))
		for bit := range min(pick(d, 0, 8, 16, 32, 96, 128), 8*len(mask)) {
			mask[bit/8] |= 0x80 >> (bit % 8)
		}
		mask[0] &= usually[byte](d, 0xff, 0x7f)
		return sequence(usually(d, pick(d,
			element(tagDNS, domain),
			element(tagDNS, domain),
			element(tagIP, base, mask),
			element(tagEmail, pick(d, domain, []byte(d.mailbox()))),
			element(tagURI, domain),
		), element(tagDirectory, name("a"))))
	}
	permitted, excluded := element(0xa0, subtree(), d.some(2, subtree)), element(0xa1, subtree(), d.some(1, subtree))
	return sequence(pick(d, [][]byte{permitted}, [][]byte{excluded}, [][]byte{permitted, excluded})...)
}
