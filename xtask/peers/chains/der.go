// Certificates are encoded here, because x509.CreateCertificate refuses many of the forms that a verifier must judge.

package main

import (
	"bytes"
	"encoding/asn1"
	"log"
)

const (
	tagOctets   = 0x04
	tagSequence = 0x30
	tagSet      = 0x31
	// The kinds of alternative names.
	tagEmail     = 0x81
	tagDNS       = 0x82
	tagDirectory = 0xa4
	tagURI       = 0x86
	tagIP        = 0x87
)

// encoded is the DER of a number, a boolean, a time or an object identifier.
func encoded(value any) []byte {
	der, err := asn1.Marshal(value)
	if err != nil {
		log.Fatal(err)
	}
	return der
}

func element(tag byte, parts ...[]byte) []byte {
	der := encoded(bytes.Join(parts, nil))
	der[0] = tag
	return der
}

func sequence(parts ...[]byte) []byte {
	return element(tagSequence, parts...)
}

func identifier(arcs ...int) []byte {
	return encoded(asn1.ObjectIdentifier(arcs))
}

func bits(content []byte) []byte {
	return encoded(asn1.BitString{Bytes: content, BitLength: 8 * len(content)})
}

func name(common string) []byte {
	return sequence(element(tagSet, sequence(identifier(2, 5, 4, 3), encoded(common))))
}
