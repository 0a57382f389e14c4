// go-redis' cluster client. ../driving.py describes the protocol. Each put also checks the replies of a pipeline over
// several slots and of a counter, so that a lost, repeated or reordered command is an error.
package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"

	"gopkg.in/redis.v5"
)

const counters = 200

func put(client *redis.ClusterClient, number int) error {
	round := int64((number-1)/counters + 1)
	counted, err := client.Incr(fmt.Sprint("go:counter:", number%counters)).Result()
	if err != nil {
		return err
	}
	list := fmt.Sprint("go:list:", number%counters)
	var first, second *redis.IntCmd
	var last *redis.StringCmd
	_, err = client.Pipelined(func(pipe *redis.Pipeline) error {
		first = pipe.RPush(list, "first")
		pipe.Set(fmt.Sprint("go:square:", number), number*number, 0)
		second = pipe.RPush(list, number)
		last = pipe.LIndex(list, -1)
		return nil
	})
	if err != nil {
		return err
	}
	if counted != round || first.Val() != 2*round-1 || second.Val() != 2*round || last.Val() != strconv.Itoa(number) {
		return fmt.Errorf("wrong replies in round %d: %d, %v, %v, %v", round, counted, first, second, last)
	}
	return nil
}

func main() {
	var nodes []string
	for _, port := range strings.Split(os.Getenv("PORTS"), ",") {
		nodes = append(nodes, "127.0.0.1:"+port)
	}
	// Current releases follow three redirects by default.
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: nodes, MaxRedirects: 3})
	for {
		var verb string
		var number int
		if _, err := fmt.Scanln(&verb, &number); err != nil {
			return
		}
		var err error
		text := "ok"
		if verb == "put" {
			err = put(client, number)
		} else {
			text, err = client.Get(fmt.Sprint("go:square:", number)).Result()
		}
		if err == nil || err == redis.Nil {
			fmt.Println(text)
		} else {
			fmt.Println("error", err)
		}
	}
}
