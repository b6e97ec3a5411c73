package main

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "example/quorate/v1"
)

// Watch passes on each change once, across failures, until handle returns false or ctx ends.
// After REASON_COMPACTED, scan again at a fresh cut, and watch from there.
func (c *Client) Watch(ctx context.Context, request *pb.WatchRequest, handle func(*pb.WatchEvent) bool) error {
	return c.retry(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := pb.NewHistoryClient(conn).Watch(ctx, request)
		for err == nil {
			var response *pb.WatchResponse
			if response, err = stream.Recv(); err == nil {
				for _, event := range response.Events {
					if !handle(event) {
						return nil
					}
				}
				request.ResumeToken = response.ResumeToken
			}
		}
		if err == io.EOF { // The watch has reached request.Until.
			return nil
		}
		return err
	})
}

// WithLock waits for a lock, and holds it while work runs. The context of work ends if the lock
// may be lost. That can be too late for a paused process, so give each write the fence.
func (c *Client) WithLock(ctx context.Context, name []byte, ttl time.Duration, work func(ctx context.Context, fence uint64) error) error {
	var lease uint64
	var sent time.Time
	err := c.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) error {
		sent = time.Now()
		granted, err := pb.NewLeasesClient(conn).GrantLease(ctx, &pb.GrantLeaseRequest{Ttl: durationpb.New(ttl)})
		lease = granted.GetLease().GetId()
		return err
	})
	if err != nil {
		return err
	}
	defer func() { // Frees the lock. If this fails, the lease expires.
		ctx, cancel := context.WithTimeout(context.Background(), ttl)
		defer cancel()
		_ = c.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewLeasesClient(conn).RevokeLease(ctx, &pb.RevokeLeaseRequest{Id: lease})
			return err
		})
	}()
	ctx, lose := context.WithCancel(ctx)
	defer lose()
	go func() { c.renew(ctx, lease, ttl, sent); lose() }()

	request := &pb.AcquireLockRequest{Key: name, LeaseId: lease, Wait: durationpb.New(ttl)}
	var lock *pb.AcquireLockResponse
	for err == nil && !lock.GetAcquired() {
		err = c.Call(ctx, name, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			lock, err = pb.NewLocksClient(conn).AcquireLock(ctx, request)
			return err
		})
	}
	if err != nil {
		return err
	}
	return work(ctx, lock.Holder.Fence)
}

// renew returns once 90% of the TTL has passed since the last confirmed renewal was sent.
func (c *Client) renew(ctx context.Context, lease uint64, ttl time.Duration, sent time.Time) {
	for alive := true; alive; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(sent.Add(ttl / 3))):
		}
		ctx, cancel := context.WithDeadline(ctx, sent.Add(ttl/10*9))
		err := c.Call(ctx, nil, func(ctx context.Context, conn *grpc.ClientConn) error {
			sent = time.Now()
			response, err := pb.NewLeasesClient(conn).KeepAlive(ctx, &pb.KeepAliveRequest{Ids: []uint64{lease}})
			if len(response.GetUnavailable()) > 0 {
				return errors.New("the lease's shard is unavailable")
			}
			alive = len(response.GetRenewed()) > 0
			return err
		})
		cancel()
		alive = alive && err == nil
	}
}
