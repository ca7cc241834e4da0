// Relays and consumers with the defaults of sarama and kafka-go; see ../programs.py.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strings"
)

const idHeader = "message-id"

// A nil value is a tombstone.
type event struct{ id, key, value []byte }

func readEvents() (events []event) {
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		fields := strings.Split(lines.Text(), "\t")
		one := event{id: []byte(fields[0]), key: []byte(fields[1])}
		if fields[2] != "null" {
			one.value = []byte(fields[2])
		}
		events = append(events, one)
	}
	must(lines.Err())
	return events
}

func (e event) print() {
	if e.value == nil {
		e.value = []byte("null")
	}
	fmt.Printf("event\t%s\t%s\t%s\n", e.id, e.key, e.value)
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	programs := map[string]func(brokers []string, topic string){
		"sarama relay":     relayWithSarama,
		"sarama consume":   consumeWithSarama,
		"kafka-go relay":   relayWithKafkaGo,
		"kafka-go consume": consumeWithKafkaGo,
	}
	programs[os.Args[1]+" "+os.Args[2]](strings.Split(os.Args[3], ","), os.Args[4])
}
