// go-redis. ../driving.py describes the protocol.
package main

import (
	"fmt"
	"os"
	"strings"
	"time"

	"gopkg.in/redis.v5"
)

func connect() *redis.Client {
	var nodes []string
	for _, port := range strings.Split(os.Getenv("PORTS"), ",") {
		nodes = append(nodes, "127.0.0.1:"+port)
	}
	if os.Getenv("DOOR") == "sentinel" {
		return redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "raftkv", SentinelAddrs: nodes})
	}
	return redis.NewClient(&redis.Options{Addr: nodes[0]})
}

func tour(client *redis.Client, number int) string {
	counter, list := fmt.Sprint("counter:", number), fmt.Sprint("list:", number)
	seen := fmt.Sprintln(
		client.Incr(counter).Val(),
		client.Expire(counter, time.Minute).Val(),
		client.RPush(list, "a", "b").Val(),
		client.Eval("return redis.call('LPOP', KEYS[1])", []string{list}).Val(),
		client.BLPop(time.Second, list).Val(),
	)
	if seen == "1 true 2 a ["+list+" b]\n" {
		return "ok"
	}
	return strings.TrimSpace(seen)
}

func answer(client *redis.Client, verb string, number int) (string, error) {
	key := fmt.Sprint("square:", number)
	switch verb {
	case "put":
		return "ok", client.Set(key, number*number, 0).Err()
	case "get":
		return client.Get(key).Result()
	}
	return tour(client, number), nil
}

func main() {
	client := connect()
	for {
		var verb string
		var number int
		if _, err := fmt.Scanln(&verb, &number); err != nil {
			return
		}
		if text, err := answer(client, verb, number); err == nil || err == redis.Nil {
			fmt.Println(text)
		} else {
			fmt.Println("error", err)
		}
	}
}
