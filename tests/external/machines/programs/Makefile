CFLAGS = -O2

buffers: CFLAGS += -I/usr/include/libdrm
buffers: LDLIBS = -ldrm

server: server.go
	CGO_ENABLED=0 go build -o $@ $<

c.out:
	seq 3 | ./digest > $@; test $$? = 7

python.out:
	seq 3 | /usr/bin/python3 -I threads.py > $@; test $$? = 7

go.out:
	./server self > $@
