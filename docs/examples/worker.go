// This worker uses the HTTP API and only the Go standard library. It converts "upper" payloads to uppercase.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

const api = "http://127.0.0.1:8080/api/v1"

type object map[string]any

type task struct {
	ID      string
	Fence   string
	Payload string
	stop    context.CancelFunc
}

// running is the task whose lease the heartbeats renew, or nil.
var running atomic.Pointer[task]

// handle runs a task. Pass ctx to slow calls, so that they stop if the task is cancelled or its lease is lost.
func handle(ctx context.Context, task *task) (string, error) {
	return strings.ToUpper(task.Payload), ctx.Err()
}

func main() {
	var session struct {
		ID        string
		Heartbeat float64
	}
	background := context.Background()
	call(background, "POST", "/sessions", object{"types": []string{"upper"}, "queues": []string{"default"}}, &session)
	path := "/sessions/" + session.ID
	claiming, drain := context.WithCancel(background)
	open, stopHeartbeats := context.WithCancel(background)
	go sendHeartbeats(open, path, time.Duration(session.Heartbeat*float64(time.Second)), drain)
	for seq := 1; claiming.Err() == nil; seq++ {
		var claimed struct{ Items []*task }
		call(claiming, "POST", path+"/claims", object{"seq": seq, "max": 1, "wait": 20}, &claimed)
		for _, task := range claimed.Items {
			run(path, task)
		}
	}
	stopHeartbeats()
	call(background, "DELETE", path, object{}, nil)
}

// run handles a task and reports its outcome. Heartbeats renew the lease until the broker has received that outcome.
func run(path string, task *task) {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	task.stop = stop
	running.Store(task)
	defer running.Store(nil)
	outcome := object{"id": task.ID, "fence": task.Fence}
	switch result, err := handle(ctx, task); {
	case err == nil:
		outcome["outcome"], outcome["result"] = "completed", result
	case ctx.Err() != nil:
		outcome["outcome"] = "cancelled"
	default:
		outcome["outcome"], outcome["error"] = "failed", err.Error()
	}
	call(context.Background(), "POST", path+"/results", object{"results": []object{outcome}}, nil)
}

// sendHeartbeats renews the running task's lease, and acts on the responses. Its short timeout leaves time to repeat a
// hung heartbeat before the lease expires.
func sendHeartbeats(ctx context.Context, path string, interval time.Duration, drain func()) {
	for pause := interval; ctx.Err() == nil; time.Sleep(pause) {
		held, leases := running.Load(), []object{}
		if held != nil {
			leases = append(leases, object{"id": held.ID, "fence": held.Fence})
		}
		var reply struct {
			Cancel []task
			Lost   []any
			Drain  bool
		}
		pause = interval
		if err := send(ctx, 3*time.Second, "POST", path+"/heartbeats", object{"tasks": leases}, &reply); err != nil {
			log.Print(err)
			pause = time.Second / 2
		}
		for _, cancelled := range reply.Cancel {
			if held != nil && cancelled.ID == held.ID {
				held.stop()
			}
		}
		if held != nil && len(reply.Lost) > 0 {
			held.stop()
		}
		if reply.Drain {
			drain()
		}
	}
}

// call repeats a request until it succeeds or ctx ends, which is safe because worker requests are idempotent.
func call(ctx context.Context, method, path string, document object, reply any) {
	for {
		err := send(ctx, 30*time.Second, method, path, document, reply)
		if err == nil || ctx.Err() != nil {
			return
		}
		log.Print(err)
		time.Sleep(time.Second)
	}
}

// send makes one request. It exits the program if tq rejects the request, for example because the session has expired.
// Restart the program to open a new session.
func send(ctx context.Context, timeout time.Duration, method, path string, document object, reply any) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	body, _ := json.Marshal(document)
	request, _ := http.NewRequestWithContext(ctx, method, api+path, bytes.NewReader(body))
	request.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	switch status := response.StatusCode; {
	case status >= 500 || status == http.StatusTooManyRequests:
		return fmt.Errorf("%s: %s", path, response.Status)
	case status >= 300:
		log.Fatalf("%s: %s", path, response.Status)
	case reply != nil:
		return json.NewDecoder(response.Body).Decode(reply)
	}
	return nil
}
