package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	pb "example/quorate/v1"
)

// Client uses the default keyspace. It is safe for concurrent use.
type Client struct {
	endpoints []string
	sessions  chan *session // The idle ones.
	mutex     sync.Mutex    // Guards the fields below.
	conns     map[string]*grpc.ClientConn
	cluster   *pb.GetMapResponse
	refreshAt time.Time
}

func NewClient(endpoints []string) *Client {
	conns := map[string]*grpc.ClientConn{}
	return &Client{endpoints: endpoints, sessions: make(chan *session, 64), conns: conns}
}

// Error is a failed call. Unknown is set if a write may have been applied nevertheless.
type Error struct {
	*pb.Failure
	Unknown bool
}

func (e *Error) Error() string { return fmt.Sprintf("%v: %s", e.Reason, e.Message) }

func failureOf(err error) *pb.Failure {
	s := status.Convert(err)
	for _, detail := range s.Details() {
		if failure, ok := detail.(*pb.Failure); ok {
			return failure
		}
	}
	return &pb.Failure{Code: int32(s.Code()), Outcome: pb.Outcome_OUTCOME_UNKNOWN, Message: s.Message()}
}

func isRetryable(failure *pb.Failure) bool {
	switch codes.Code(failure.Code) {
	case codes.Unavailable, codes.Unknown, codes.DeadlineExceeded, codes.Aborted, codes.DataLoss:
		return true
	}
	return failure.RetryAfter != nil || failure.Reason == pb.Reason_REASON_WRONG_SHARD
}

func (c *Client) connect(address string) (conn *grpc.ClientConn, err error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.conns[address] == nil {
		// Without pings, a watch on a frozen node never ends. 10 s is the minimum of grpc-go.
		pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}
		c.conns[address], err = grpc.Dial(address, grpc.WithInsecure(), grpc.WithKeepaliveParams(pings))
	}
	return c.conns[address], err
}

// clusterMap returns the cached map, which one caller refreshes every 5 s. An outdated map costs
// only a network hop, because every node forwards requests.
func (c *Client) clusterMap(ctx context.Context) *pb.GetMapResponse {
	c.mutex.Lock()
	cluster, isDue := c.cluster, time.Now().After(c.refreshAt)
	if isDue {
		c.refreshAt = time.Now().Add(5 * time.Second)
	}
	c.mutex.Unlock()
	if isDue {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_ = c.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) error {
			fresh, err := pb.NewClusterClient(conn).GetMap(ctx, &pb.GetMapRequest{})
			if err == nil {
				c.mutex.Lock()
				c.cluster, cluster = fresh, fresh
				c.mutex.Unlock()
			}
			return err
		})
	}
	return cluster
}

// route returns the shard of a key and the address of its leader, as far as they are known.
func route(cluster *pb.GetMapResponse, key []byte) (shard uint64, address string) {
	hash, ok := keyHash(key)
	for _, s := range cluster.GetMap().GetShards() {
		inRange := bytes.Compare(s.Start, key) <= 0 && (len(s.End) == 0 || bytes.Compare(key, s.End) < 0)
		if ok && inRange && s.First <= hash && hash <= s.Last {
			shard = s.Id
		}
	}
	for _, leader := range cluster.GetLeaders() {
		if leader.Shard != shard || shard == 0 {
			continue
		}
		for _, node := range cluster.Map.Nodes {
			if node.Id == leader.NodeId {
				address = node.ClientAddress
			}
		}
	}
	return shard, address
}

// Attempt sends one request.
type Attempt func(context.Context, *grpc.ClientConn) error

// Call repeats a request that is safe to repeat, until ctx ends. The key may be nil.
func (c *Client) Call(ctx context.Context, key []byte, attempt Attempt) error {
	return c.retry(ctx, key, func(ctx context.Context, conn *grpc.ClientConn) error {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		return attempt(ctx, conn)
	})
}

// retry tries the key's leader first, and then the endpoints in turn.
func (c *Client) retry(ctx context.Context, key []byte, attempt Attempt) error {
	unknown, first, backoff := false, rand.Intn(len(c.endpoints)), 20*time.Millisecond
	for n := 0; ; n++ {
		address := c.endpoints[(first+n)%len(c.endpoints)]
		if n == 0 && key != nil {
			if _, leader := route(c.clusterMap(ctx), key); leader != "" {
				address = leader
			}
		}
		conn, err := c.connect(address)
		if err != nil {
			return &Error{failureOf(err), unknown}
		}
		if err = attempt(ctx, conn); err == nil {
			return nil
		}
		failure := failureOf(err)
		// ATTEMPT_NOT_APPLIED says nothing about earlier attempts.
		if failure.Outcome != pb.Outcome_OUTCOME_ATTEMPT_NOT_APPLIED && failure.Outcome != 0 {
			unknown = failure.Outcome != pb.Outcome_OUTCOME_NOT_APPLIED
		}
		if !isRetryable(failure) {
			return &Error{failure, unknown}
		}
		select {
		case <-ctx.Done():
			return &Error{failure, unknown}
		case <-time.After(failure.RetryAfter.AsDuration() + time.Duration(rand.Int63n(int64(backoff)))):
		}
		if backoff < time.Second {
			backoff *= 2
		}
	}
}

// A session has one write in flight at most, so all of its earlier writes are answered.
type session struct {
	id       []byte
	sequence uint64
	retireAt time.Time
}

func (c *Client) takeSession(ctx context.Context, request *pb.OpenSessionRequest) (*session, error) {
	s := &session{}
	if request.NotBefore == 0 && request.NotAfter == 0 {
		select {
		case s = <-c.sessions:
		default:
		}
	}
	if time.Now().Before(s.retireAt) {
		return s, nil
	}
	err := c.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) error {
		opened, err := pb.NewKvClient(conn).OpenSession(ctx, request)
		s = &session{id: opened.GetSessionId(), retireAt: time.Now().Add(opened.GetTtl().AsDuration() / 2)}
		return err
	})
	return s, err
}

// Write applies a write at most once, however often it is sent. Each call of send must send the
// same request, with the given session.
func (c *Client) Write(ctx context.Context, key []byte, send func(context.Context, pb.KvClient, *pb.WriteSession) error) error {
	request := &pb.OpenSessionRequest{}
	for replaced := 0; ; replaced++ {
		s, err := c.takeSession(ctx, request)
		if err != nil {
			return &Error{Failure: err.(*Error).Failure} // The write was never sent.
		}
		s.sequence++
		id := &pb.WriteSession{Id: s.id, Sequence: s.sequence, AnsweredBelow: s.sequence}
		err = c.Call(ctx, key, func(ctx context.Context, conn *grpc.ClientConn) error {
			return send(ctx, pb.NewKvClient(conn), id)
		})
		if failed, ok := err.(*Error); ok {
			switch {
			case failed.Unknown || replaced == 3: // Another session could apply the write again.
				return err
			case failed.Reason == pb.Reason_REASON_SESSION_EXPIRED:
				request = &pb.OpenSessionRequest{NotBefore: failed.LogTime}
				continue
			case failed.Reason == pb.Reason_REASON_SESSION_FROM_FUTURE:
				request = &pb.OpenSessionRequest{NotAfter: failed.LogTime}
				continue
			case failed.Reason == pb.Reason_REASON_SEQUENCE_PAST, failed.Reason == pb.Reason_REASON_BAD_TOKEN:
				continue
			}
		}
		select {
		case c.sessions <- s:
		default:
		}
		return err
	}
}
