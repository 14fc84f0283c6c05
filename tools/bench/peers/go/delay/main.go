// Command delay adds a round-trip time to the local TCP connections of some ports, until it is
// killed. Run it in a network namespace of its own, because it changes the routing rules.
//
// The rules send those packets to a TUN device, and this program writes each one back after half of
// the time. Unlike `tc netem`, that needs no kernel module that virtual machines often lack.
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
	"unsafe"
)

const (
	device = "delay0"
	// Large, because the cost is per packet.
	mtu = 65000
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func ip(arguments string) {
	if output, err := exec.Command("ip", strings.Fields(arguments)...).CombinedOutput(); err != nil {
		log.Fatalf("ip %s: %v: %s", arguments, err, output)
	}
}

func openDevice() int {
	fd, err := syscall.Open("/dev/net/tun", syscall.O_RDWR|syscall.O_CLOEXEC, 0)
	check(err)
	request := struct {
		name  [syscall.IFNAMSIZ]byte
		flags uint16
		_     [22]byte
	}{flags: syscall.IFF_TUN | syscall.IFF_NO_PI}
	copy(request.name[:], device)
	_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(fd), syscall.TUNSETIFF, uintptr(unsafe.Pointer(&request)))
	if errno != 0 {
		log.Fatalf("cannot create a TUN device: %v", errno)
	}
	return fd
}

func route(ports []string) {
	for setting, value := range map[string]string{"route_localnet": "1", "accept_local": "1", "rp_filter": "0"} {
		check(os.WriteFile("/proc/sys/net/ipv4/conf/all/"+setting, []byte(value), 0))
		check(os.WriteFile("/proc/sys/net/ipv4/conf/"+device+"/"+setting, []byte(value), 0))
	}
	ip(fmt.Sprintf("link set %s mtu %d txqueuelen 10000 up", device, mtu))
	ip("route replace default dev " + device + " src 127.0.0.1 table 100")
	// The rules of an earlier run go, and the one for local addresses moves behind the new ones.
	ip("rule flush")
	ip("rule add priority 200 table local")
	// Only the first run in a namespace finds this rule.
	_ = exec.Command("ip", "rule", "delete", "priority", "0").Run()
	for _, port := range ports {
		ip("rule add priority 100 iif lo ipproto tcp dport " + port + " table 100")
		ip("rule add priority 100 iif lo ipproto tcp sport " + port + " table 100")
	}
}

func main() {
	roundTrip := flag.Duration("round-trip", 0, "time to add to each round trip")
	ports := flag.String("ports", "", "comma-separated ports of the listeners")
	flag.Parse()
	fd := openDevice()
	route(strings.Split(*ports, ","))
	fmt.Println("delay is ready")

	type packet struct {
		due   time.Time
		bytes []byte
	}
	delayed := make(chan packet, 1<<16)
	go func() {
		buffer := make([]byte, mtu)
		for {
			if count, err := syscall.Read(fd, buffer); err != syscall.EINTR {
				check(err)
				delayed <- packet{time.Now().Add(*roundTrip / 2), append([]byte(nil), buffer[:count]...)}
			}
		}
	}()
	for next := range delayed {
		// Go's own timers can be a millisecond late.
		for wait := time.Until(next.due); wait > 0; wait = time.Until(next.due) {
			duration := syscall.NsecToTimespec(wait.Nanoseconds())
			_ = syscall.Nanosleep(&duration, nil)
		}
		_, err := syscall.Write(fd, next.bytes)
		check(err)
	}
}
