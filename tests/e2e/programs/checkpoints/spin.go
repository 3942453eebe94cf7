// Collects garbage while a goroutine spins, which works only if the runtime can signal its threads by id.
package main

import (
	"fmt"
	"os"
	"runtime"
)

func main() {
	fmt.Println("ready")
	os.ReadFile("gate")
	go func() {
		for {
		}
	}()
	for step := 0; step < 5; step++ {
		runtime.GC()
		fmt.Println(step)
	}
}
