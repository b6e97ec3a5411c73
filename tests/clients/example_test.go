// Tests of docs/examples/go, which run beside a copy of it against the cluster at KVCTL_ENDPOINTS.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "example/quorate/v1"
)

func start(t *testing.T) (context.Context, *Client) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx, NewClient(strings.Split(os.Getenv("KVCTL_ENDPOINTS"), ","))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// add increments a key, and lets spoil replace the result of each attempt.
func add(ctx context.Context, c *Client, key string, spoil func(error) error) (number int64, err error) {
	err = c.Write(ctx, []byte(key), func(ctx context.Context, kv pb.KvClient, s *pb.WriteSession) error {
		response, err := kv.Increment(ctx, &pb.IncrementRequest{Key: []byte(key), Delta: 1, Session: s})
		number = response.GetNumber()
		return spoil(err)
	})
	return number, err
}

func keep(err error) error { return err }

func TestKeysGoToTheLeadersOfTheirShards(t *testing.T) {
	ctx, client := start(t)
	keys := []string{"{}", "{}{a}", "x{abc}y{def}", "}{a}", "{{a}}", "{a"}
	for text := ""; len(text) < 128; {
		text += string(rune('a' + len(text)%26))
		keys = append(keys, text, strings.ToUpper(text))
	}
	for _, key := range keys {
		// Leaders can move, so a request is repeated until the map is current.
		must(t, client.Call(ctx, []byte(key), func(attempt context.Context, conn *grpc.ClientConn) error {
			got, err := pb.NewKvClient(conn).Get(attempt, &pb.GetRequest{Key: []byte(key)})
			if err != nil {
				return err
			}
			cluster := client.clusterMap(ctx)
			shard, address := route(cluster, []byte(key))
			if shard != got.Receipt.Shard {
				t.Fatalf("%s is in shard %d, not %d", key, got.Receipt.Shard, shard)
			}
			for _, node := range cluster.Map.Nodes {
				if node.Id == got.Receipt.LeaderNodeId && node.ClientAddress == address {
					return nil
				}
			}
			return fmt.Errorf("the leader of %s is not at %q", key, address)
		}))
	}
}

func TestALostResponseCountsOnce(t *testing.T) {
	ctx, client := start(t)
	responses := 0
	number, err := add(ctx, client, "lost", func(err error) error {
		if responses++; responses < 3 {
			return status.Error(codes.Unavailable, "lost")
		}
		return err
	})
	if number != 1 || err != nil {
		t.Fatal(number, err)
	}
}

func TestARejectedSessionIsReplacedOnlyIfTheOutcomeIsKnown(t *testing.T) {
	ctx, client := start(t)
	rejected := func() *session { return &session{id: []byte("x"), retireAt: time.Now().Add(time.Hour)} }
	client.sessions <- rejected()
	attempts := 0
	_, err := add(ctx, client, "replaced", func(err error) error {
		if attempts++; attempts == 1 {
			return status.Error(codes.Unavailable, "lost")
		}
		return err
	})
	var failed *Error
	if !errors.As(err, &failed) || !failed.Unknown {
		t.Fatal(err)
	}
	client.sessions <- rejected()
	if number, err := add(ctx, client, "replaced", keep); number != 1 || err != nil {
		t.Fatal(number, err)
	}
}

func TestAWatchResumesWithoutGapsOrRepeats(t *testing.T) {
	ctx, client := start(t)
	writer := NewClient(client.endpoints)
	var cut *pb.CutResponse
	must(t, client.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		cut, err = pb.NewHistoryClient(conn).Cut(ctx, &pb.CutRequest{})
		return err
	}))
	_, err := add(ctx, writer, "watched", keep)
	must(t, err)
	// Each stream breaks after its first change.
	breaking := grpc.WithStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		return &breakingStream{ClientStream: stream}, err
	})
	for _, address := range client.endpoints {
		client.conns[address], err = grpc.Dial(address, grpc.WithInsecure(), breaking)
		must(t, err)
	}
	seen := ""
	must(t, client.Watch(ctx, &pb.WatchRequest{Key: []byte("watched"), After: cut.Time}, func(event *pb.WatchEvent) bool {
		seen += string(event.Row.Value)
		_, err := add(ctx, writer, "watched", keep)
		must(t, err)
		return len(seen) < 4
	}))
	if seen != "1234" {
		t.Fatal(seen)
	}
}

type breakingStream struct {
	grpc.ClientStream
	broken bool
}

func (s *breakingStream) RecvMsg(message any) error {
	if s.broken {
		return status.Error(codes.Unavailable, "broken")
	}
	err := s.ClientStream.RecvMsg(message)
	s.broken = len(message.(*pb.WatchResponse).Events) > 0
	return err
}

func TestALockOutlastsItsTTLAndEndsWithItsLease(t *testing.T) {
	ctx, client := start(t)
	const ttl = 3 * time.Second
	must(t, client.WithLock(ctx, lock, ttl, func(held context.Context, fence uint64) error {
		select {
		case <-held.Done():
			t.Fatal("the lease was not renewed")
		case <-time.After(ttl + time.Second):
		}
		must(t, increment(ctx, client, fence))
		must(t, client.Call(ctx, lock, func(ctx context.Context, conn *grpc.ClientConn) error {
			got, err := pb.NewKvClient(conn).Get(ctx, &pb.GetRequest{Key: lock})
			if err == nil && got.Found {
				_, err = pb.NewLeasesClient(conn).RevokeLease(ctx, &pb.RevokeLeaseRequest{Id: got.LeaseId})
			}
			return err
		}))
		<-held.Done()
		return ctx.Err()
	}))
}
