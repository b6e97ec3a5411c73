// Increments a counter by STM until standard input closes, and checks that each increment counts
// once. Usage: etcd-increments ENDPOINT,...
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

const workers = 6

// increment adds 1 to the total and to a key of its own, which shows how often it was applied. It
// has no deadline, so that the client repeats whatever a node's response lets it repeat.
func increment(client *clientv3.Client, own string) error {
	_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
		for _, key := range []string{"total", own} {
			count, _ := strconv.Atoi(stm.Get(key))
			stm.Put(key, strconv.Itoa(count+1))
		}
		return nil
	})
	return err
}

func check(client *clientv3.Client, acknowledged *sync.Map) int {
	read, err := client.Txn(context.Background()).
		Then(clientv3.OpGet("total"), clientv3.OpGet("own/", clientv3.WithPrefix())).Commit()
	if err != nil {
		log.Fatal(err)
	}
	total := string(read.Responses[0].GetResponseRange().Kvs[0].Value)
	applied := read.Responses[1].GetResponseRange().Kvs
	for _, kv := range applied {
		if string(kv.Value) != "1" {
			log.Fatalf("%s was applied %s times", kv.Key, kv.Value)
		}
		acknowledged.Delete(string(kv.Key))
	}
	acknowledged.Range(func(key, _ any) bool {
		log.Fatalf("%s was acknowledged and is lost", key)
		return false
	})
	if total != strconv.Itoa(len(applied)) {
		log.Fatalf("the total is %s after %d increments", total, len(applied))
	}
	return len(applied)
}

func main() {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:            strings.Split(os.Args[1], ","),
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}
	var (
		acknowledged         sync.Map
		running              sync.WaitGroup
		stopped              atomic.Bool
		next, done, failures atomic.Int64
	)
	running.Add(workers)
	for worker := 0; worker < workers; worker++ {
		go func() {
			defer running.Done()
			for !stopped.Load() {
				own := fmt.Sprint("own/", next.Add(1))
				if increment(client, own) != nil {
					failures.Add(1)
					continue
				}
				acknowledged.Store(own, nil)
				if done.Add(1)%10 == 0 {
					fmt.Println("progress")
				}
			}
		}()
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
	stopped.Store(true)
	running.Wait()
	applied := check(client, &acknowledged)
	fmt.Println(done.Load(), "acknowledged,", failures.Load(), "failed,", applied, "applied once")
}
