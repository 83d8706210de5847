package main

import (
	"bufio"
	"fmt"
	"log"
	"os"

	bolt "go.etcd.io/bbolt"
)

// The length of a key and the rows per commit of a defragmentation, as in etcd.
const (
	keyBytes   = 17
	defragRows = 10000
)

// sizes plays a script on a new file, and leaves the file as it is then. It prints the size of the file after each line
// `size`, and at the end that of a defragmented copy. The other lines are `put KEY LENGTH`, `delete KEY` and `commit`.
func sizes(path, script string) {
	file, err := os.Open(script)
	must(err)
	db := open(path)
	tx, rows := begin(db)
	for lines := bufio.NewScanner(file); lines.Scan(); {
		var verb string
		var key, length int
		if read, _ := fmt.Sscan(lines.Text(), &verb, &key, &length); read == 0 {
			log.Fatal("the script has an empty line")
		}
		name := fmt.Appendf(nil, "%0*d", keyBytes, key)
		switch verb {
		case "put":
			must(rows.Put(name, make([]byte, length)))
		case "delete":
			must(rows.Delete(name))
		case "commit":
			must(tx.Commit())
			tx, rows = begin(db)
		case "size":
			fmt.Println(tx.Size())
		}
	}
	copied := open(path + ".defragmented")
	target, into := begin(copied)
	count := 0
	must(rows.ForEach(func(key, value []byte) error {
		if count++; count%defragRows == 0 {
			must(target.Commit())
			target, into = begin(copied)
		}
		return into.Put(key, value)
	}))
	must(target.Commit())
	target, _ = begin(copied)
	fmt.Println(target.Size())
}

func begin(db *bolt.DB) (*bolt.Tx, *bolt.Bucket) {
	tx, err := db.Begin(true)
	must(err)
	rows, err := tx.CreateBucketIfNotExists([]byte(keyBucket))
	must(err)
	rows.FillPercent = 0.9
	return tx, rows
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
