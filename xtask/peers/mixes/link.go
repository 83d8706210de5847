// A network link inside this process: slow, far, or frozen.

package main

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

const (
	chunkBytes = 32 << 10
	// Most chunks on their way in one direction of a connection.
	chunksMax = 512
	// The kernel would otherwise buffer megabytes on loopback, and hide a slow reader from the server.
	socketBytes = 256 << 10
	// A link that has slept too long may catch up by this much.
	catchUp = 10 * time.Millisecond
)

// link carries all connections of one client.
type link struct {
	// Time for one way.
	delay time.Duration
	// Bytes a second in each direction; 0 is no limit.
	rate     int
	up, down lane
}

// lane is one direction of a link.
type lane struct {
	// The lane freezes for good after this many bytes; 0 is never.
	bytesMax int
	isFrozen atomic.Bool

	mutex sync.Mutex
	bytes int
	// When the bytes so far have left.
	free time.Time
}

type chunk struct {
	bytes []byte
	due   time.Time
}

// dial connects through the link, or directly if it is nil.
func (l *link) dial(ctx context.Context, address string) (net.Conn, error) {
	server, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil || l == nil {
		return server, err
	}
	if err := server.(*net.TCPConn).SetReadBuffer(socketBytes); err != nil {
		server.Close()
		return nil, err
	}
	client, inner := net.Pipe()
	go l.carry(&l.up, inner, server)
	go l.carry(&l.down, server, inner)
	return client, nil
}

// freeze lets the client take no more bytes, as a paused process does.
func (l *link) freeze() {
	l.down.isFrozen.Store(true)
}

func (l *link) carry(way *lane, source, sink net.Conn) {
	chunks := make(chan chunk, chunksMax)
	defer close(chunks)
	go func() {
		defer sink.Close()
		for c := range chunks {
			time.Sleep(time.Until(c.due))
			// After an error, the other direction closes the source.
			_, _ = sink.Write(c.bytes)
		}
	}()
	buffer := make([]byte, chunkBytes)
	for {
		count, err := source.Read(buffer)
		if way.isFrozen.Load() {
			select {}
		}
		if err != nil {
			return
		}
		time.Sleep(time.Until(way.reserve(count, l.rate)))
		chunks <- chunk{append([]byte(nil), buffer[:count]...), time.Now().Add(l.delay)}
	}
}

// reserve counts bytes, and returns when they have left at this rate.
func (way *lane) reserve(bytes, rate int) time.Time {
	way.mutex.Lock()
	defer way.mutex.Unlock()
	if way.bytes += bytes; way.bytesMax > 0 && way.bytes >= way.bytesMax {
		way.isFrozen.Store(true)
	}
	if rate > 0 {
		if earliest := time.Now().Add(-catchUp); way.free.Before(earliest) {
			way.free = earliest
		}
		way.free = way.free.Add(time.Duration(bytes) * time.Second / time.Duration(rate))
	}
	return way.free
}
