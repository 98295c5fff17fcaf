// This worker uses the HTTP API and only the Go standard library. It converts "upper" payloads to uppercase.
package main

import (
	"bytes"
	"encoding/json"
	"log"
	"net/http"
	"strings"
	"time"
)

const api = "http://127.0.0.1:8080/api/v1"

type object map[string]any

type task struct {
	ID      string
	Fence   string
	Payload string
}

func handle(task task) object {
	return object{"outcome": "completed", "result": strings.ToUpper(task.Payload)}
}

func main() {
	var session struct {
		ID        string
		Heartbeat float64
	}
	call("/sessions", object{"types": []string{"upper"}, "queues": []string{"default"}}, &session)
	path := "/sessions/" + session.ID
	beat := time.Duration(session.Heartbeat * float64(time.Second) / 2)
	for seq := 1; ; seq++ {
		var claimed struct{ Items []task }
		call(path+"/claims", object{"seq": seq, "max": 1, "wait": beat.Seconds()}, &claimed)
		for _, task := range claimed.Items {
			done := make(chan struct{})
			go hold(path, task, beat, done)
			outcome := handle(task)
			close(done)
			outcome["id"], outcome["fence"] = task.ID, task.Fence
			call(path+"/results", object{"results": []object{outcome}}, nil)
		}
	}
}

// hold sends heartbeats until done is closed. Without them, the lease expires and another worker receives the task.
func hold(path string, task task, beat time.Duration, done chan struct{}) {
	for {
		select {
		case <-done:
			return
		case <-time.After(beat):
			call(path+"/heartbeats", object{"tasks": []object{{"id": task.ID, "fence": task.Fence}}}, nil)
		}
	}
}

// call retries a request until it succeeds, which is safe because worker requests are idempotent. It exits the program
// if tq rejects the request, for example because the session has expired. Restart the program to open a new session.
func call(path string, document object, answer any) {
	body, _ := json.Marshal(document)
	for ; ; time.Sleep(time.Second) {
		reply, err := http.Post(api+path, "application/json", bytes.NewReader(body))
		if err != nil {
			log.Print(err)
			continue
		}
		if reply.StatusCode >= 400 && reply.StatusCode < 500 && reply.StatusCode != http.StatusTooManyRequests {
			log.Fatalf("%s: %s", path, reply.Status)
		}
		if reply.StatusCode < 300 && answer != nil {
			err = json.NewDecoder(reply.Body).Decode(answer)
		}
		reply.Body.Close()
		if reply.StatusCode < 300 && err == nil {
			return
		}
		log.Print(path, ": ", reply.Status)
	}
}
