// The calls of a client, and their form with clientv3.

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// No lease expires during a mix.
const leaseSeconds = 600

// client has one connection with gRPC, and one for each running call at the gateway.
type client interface {
	put(key string, bytes int) error
	get(key string) error
	// list reads all keys below `listPrefix`.
	list() error
	// renew gets a new lease and renews it. Go's proxy may hold a second renewal of a lease for a third of its TTL.
	renew() error
	// watch returns when the watch is created. clientv3 reads ahead, and resumes a broken stream.
	watch(key string) (events, error)
	// stream is a watch on a stream of its own that is read only when the caller asks for events.
	stream(key string) (events, error)
}

// events waits for the next response of a watch, and returns the number of its events.
type events func() (int, error)

// await reads at least this many events.
func (next events) await(count int) error {
	for count > 0 {
		got, err := next()
		if err != nil {
			return err
		}
		count -= got
	}
	return nil
}

// All values are parts of this one.
var filler = strings.Repeat("x", mB)

type grpcClient struct {
	ctx  context.Context
	etcd *clientv3.Client
}

func dialGRPC(ctx context.Context, address string, l *link) grpcClient {
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{address},
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(l.dial)},
		Logger:      zap.NewNop(),
	})
	check(err)
	return grpcClient{ctx, etcd}
}

func (c grpcClient) put(key string, bytes int) error {
	_, err := c.etcd.Put(c.ctx, key, filler[:bytes])
	return err
}

func (c grpcClient) get(key string) error {
	_, err := c.etcd.Get(c.ctx, key)
	return err
}

func (c grpcClient) list() error {
	_, err := c.etcd.Get(c.ctx, listPrefix, clientv3.WithRange(listEnd))
	return err
}

func (c grpcClient) renew() error {
	lease, err := c.etcd.Grant(c.ctx, leaseSeconds)
	if err == nil {
		_, err = c.etcd.KeepAliveOnce(c.ctx, lease.ID)
	}
	return err
}

func (c grpcClient) watch(key string) (events, error) {
	responses := c.etcd.Watch(c.ctx, key, clientv3.WithCreatedNotify())
	next := func() (int, error) {
		response, isOpen := <-responses
		if !isOpen {
			return 0, cmp.Or(c.ctx.Err(), errors.New("the watch has ended"))
		}
		return len(response.Events), response.Err()
	}
	_, err := next()
	return next, err
}

func (c grpcClient) stream(key string) (events, error) {
	stream, err := pb.NewWatchClient(c.etcd.ActiveConnection()).Watch(c.ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		return nil, err
	}
	next := func() (int, error) {
		response, err := stream.Recv()
		if response.GetCanceled() {
			err = fmt.Errorf("the watch is canceled: %s", response.CancelReason)
		}
		return len(response.GetEvents()), err
	}
	_, err = next()
	return next, err
}
