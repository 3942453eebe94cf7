// A TCP server that answers each line with a digest of its state. It prints its port, and ends with its standard input.
// With an argument, it prints its answer to a request of its own instead.
package main

import (
	"bufio"
	"crypto/sha512"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"time"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// digests keeps timers and the garbage collector busy between requests. Map keys are hashed with AES instructions.
func digests(answers chan<- string) {
	state := map[string]int{}
	for {
		for i := 0; i < 1000; i++ {
			state[fmt.Sprint(i*i%701)] += i
		}
		answer := fmt.Sprintf("%x", sha512.Sum512_224([]byte(fmt.Sprint(state))))
		for sent := false; !sent; {
			select {
			case answers <- answer:
				sent = true
			case <-time.After(300 * time.Millisecond):
				runtime.GC()
			}
		}
	}
}

func serve(listener net.Listener, answers <-chan string) {
	for {
		go func(connection net.Conn) {
			defer connection.Close()
			for lines := bufio.NewScanner(connection); lines.Scan(); {
				fmt.Fprintln(connection, <-answers)
			}
		}(must(listener.Accept()))
	}
}

func main() {
	answers := make(chan string)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go digests(answers)
	go serve(listener, answers)
	if len(os.Args) > 1 {
		connection := must(net.Dial("tcp", listener.Addr().String()))
		fmt.Fprintln(connection)
		fmt.Print(must(bufio.NewReader(connection).ReadString('\n')))
		return
	}
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	must(io.Copy(io.Discard, os.Stdin))
	os.Exit(7)
}
