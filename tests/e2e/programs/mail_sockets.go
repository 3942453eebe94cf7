// Uses a mailbox from two Go programs, whose runtime does only non-blocking socket I/O: mail_sockets DIRECTORY
// WHAT COUNT.
package main

import (
	"fmt"
	"log"
	"net"
	"os"
	"strconv"
)

func main() {
	what := os.Args[2]
	count, _ := strconv.Atoi(os.Args[3])
	place := net.UnixAddr{Name: os.Args[1] + "/" + what, Net: "unixpacket"}
	connection, err := net.DialUnix("unixpacket", nil, &place)
	if err != nil {
		log.Fatal(err)
	}
	room := make([]byte, 1<<18)
	for number := 0; number < count; number++ {
		message := fmt.Sprint(number)
		if what == "call" {
			if _, err := connection.Write([]byte(message)); err != nil {
				log.Fatal(err)
			}
		}
		length, err := connection.Read(room)
		if err != nil || string(room[:length]) != message {
			log.Fatalf("%d: %q %v", number, room[:length], err)
		}
		if what == "serve" {
			if _, err := connection.Write(room[:length]); err != nil {
				log.Fatal(err)
			}
		}
	}
	if what == "call" {
		fmt.Println("all", count)
	}
}
