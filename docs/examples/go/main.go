// An example to copy: three workers count under a lock, and a watch reports their writes.
// Usage: go run . HOST:PORT...
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"

	pb "example/quorate/v1"
)

const workers = 3

var lock, counter = []byte("{jobs}/lock"), []byte("{jobs}/done")

func increment(ctx context.Context, client *Client, fence uint64) error {
	return client.Write(ctx, counter, func(ctx context.Context, kv pb.KvClient, session *pb.WriteSession) error {
		_, err := kv.Increment(ctx, &pb.IncrementRequest{
			Key: counter, Delta: 1, Session: session, Lock: lock, Fence: fence,
			RequiredFeatures: []uint32{uint32(pb.Feature_FEATURE_FENCE)},
		})
		return err
	})
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: go run . HOST:PORT...")
	}
	client := NewClient(os.Args[1:])
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	// A watch from this cut misses no later write, however late it starts.
	var cut *pb.CutResponse
	check(client.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		cut, err = pb.NewHistoryClient(conn).Cut(ctx, &pb.CutRequest{})
		return err
	}))
	fences := make(chan uint64, workers)
	for i := 0; i < workers; i++ {
		go func() {
			var held uint64
			check(client.WithLock(ctx, lock, 10*time.Second, func(ctx context.Context, fence uint64) error {
				held = fence
				return increment(ctx, client, fence)
			}))
			fences <- held
		}()
	}
	seen, request := 0, &pb.WatchRequest{Key: counter, After: cut.Time, HistoryMark: cut.HistoryMark}
	check(client.Watch(ctx, request, func(event *pb.WatchEvent) bool {
		fmt.Printf("%s = %s\n", event.Row.Key, event.Row.Value)
		seen++
		return seen < workers
	}))
	for i := 0; i < workers; i++ {
		var failed *Error
		if err := increment(ctx, client, <-fences); !errors.As(err, &failed) {
			log.Fatal("a former holder could write")
		}
		fmt.Println("a former holder is refused:", failed.Reason)
	}
}
