// Changes a database file with etcd's own engine, and checks it after every commit.
//
// bolt FILE SEED SUM: the file must hold rows with the checksum SUM. Random rows are written and deleted; the new
// checksum is printed. The caller reads the file with another engine and compares the checksum.
//
// bolt sizes FILE SCRIPT: see sizes.go.
package main

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"log"
	"math/rand"
	"os"
	"strconv"
	"time"

	bolt "go.etcd.io/bbolt"
)

const (
	commits   = 12
	valueMax  = 30000
	keyBucket = "key"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: bolt FILE SEED SUM, or bolt sizes FILE SCRIPT")
	}
	if os.Args[1] == "sizes" {
		sizes(os.Args[2], os.Args[3])
		return
	}
	seed, err := strconv.ParseInt(os.Args[2], 10, 64)
	if err != nil {
		log.Fatalf("seed: %v", err)
	}
	db := open(os.Args[1])
	check(db)
	if found := sum(db); found != os.Args[3] {
		log.Fatalf("the rows have checksum %s, not %s", found, os.Args[3])
	}
	random := rand.New(rand.NewSource(seed))
	for i := 0; i < commits; i++ {
		if err := db.Update(func(tx *bolt.Tx) error { return change(tx, random) }); err != nil {
			log.Fatalf("commit %d: %v", i, err)
		}
		check(db)
	}
	fmt.Println(sum(db))
	if err := db.Close(); err != nil {
		log.Fatalf("close: %v", err)
	}
}

// open has the options of etcd on Linux.
func open(path string) *bolt.DB {
	db, err := bolt.Open(path, 0o600, &bolt.Options{
		Timeout:        5 * time.Second,
		NoFreelistSync: true,
		FreelistType:   bolt.FreelistMapType,
	})
	if err != nil {
		log.Fatalf("open: %v", err)
	}
	return db
}

// change appends rows, deletes some at random, and overwrites small ones.
func change(tx *bolt.Tx, random *rand.Rand) error {
	keys, err := tx.CreateBucketIfNotExists([]byte(keyBucket))
	if err != nil {
		return err
	}
	keys.FillPercent = 0.9
	last, _ := keys.Cursor().Last()
	next := uint64(1)
	if len(last) >= 8 {
		next = binary.BigEndian.Uint64(last) + 1
	}
	for n := random.Intn(200); n > 0; n-- {
		size := random.Intn(300)
		if random.Intn(40) == 0 {
			size = random.Intn(valueMax)
		}
		value := make([]byte, size)
		random.Read(value)
		if err := keys.Put(binary.BigEndian.AppendUint64(nil, next), value); err != nil {
			return err
		}
		next++
	}
	share := random.Float64() * 0.5
	var doomed [][]byte
	err = keys.ForEach(func(key, _ []byte) error {
		if random.Float64() < share {
			doomed = append(doomed, append([]byte(nil), key...))
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, key := range doomed {
		if err := keys.Delete(key); err != nil {
			return err
		}
	}
	meta, err := tx.CreateBucketIfNotExists([]byte("meta"))
	if err != nil {
		return err
	}
	for n := random.Intn(30); n > 0; n-- {
		key := []byte(fmt.Sprintf("row-%d", random.Intn(60)))
		if err := meta.Put(key, make([]byte, random.Intn(100))); err != nil {
			return err
		}
	}
	return nil
}

// check returns the first error of bbolt's own checker.
func check(db *bolt.DB) {
	err := db.View(func(tx *bolt.Tx) error {
		for problem := range tx.Check() {
			return problem
		}
		return nil
	})
	if err != nil {
		log.Fatalf("check: %v", err)
	}
}

// sum is a checksum of all buckets, each by its name and its rows.
func sum(db *bolt.DB) string {
	hash := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	err := db.View(func(tx *bolt.Tx) error {
		return tx.ForEach(func(name []byte, bucket *bolt.Bucket) error {
			hash.Write(name)
			return bucket.ForEach(func(key, value []byte) error {
				hash.Write(key)
				hash.Write(value)
				return nil
			})
		})
	})
	if err != nil {
		log.Fatalf("read: %v", err)
	}
	return fmt.Sprintf("%08x", hash.Sum32())
}
