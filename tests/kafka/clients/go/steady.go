package main

import (
	"bytes"
	"strconv"
	"time"
)

// The value of a transaction marker: its version, and the epoch of its coordinator.
var markerValue = make([]byte, 6)

// publishSteadily is the command "publish" for a client whose send waits for the offset.
func publishSteadily(send func(value string) (int64, error)) {
	over := inputEnds()
	failed := []string{}
	for sent := 0; ; sent++ {
		select {
		case <-over:
			tell(map[string]any{"sent": sent, "failed": failed})
			return
		case <-time.After(pause):
		}
		if offset, err := send(strconv.Itoa(sent)); err != nil {
			failed = append(failed, err.Error())
		} else {
			say("%d %d %f", sent, offset, now())
		}
	}
}

// readSteadily is the command "read" for a client that returns one value and offset at a time.
// kafka-go returns transaction markers too.
func readSteadily(next func() ([]byte, int64)) {
	for value, offset := next(); string(value) != "end"; value, offset = next() {
		if !bytes.Equal(value, markerValue) {
			say("%s %d %f", value, offset, now())
		}
	}
	tell(map[string]any{"sent": 0, "failed": []string{}})
}
