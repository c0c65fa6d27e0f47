package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"regexp"
	"sync"

	"postrider"
)

// deliverAll adds the log's lines to each error, because they name its event.
func deliverAll[T any](ctx context.Context, o *once, inbox postrider.Inbox[T], open func(T) session) []any {
	var lines bytes.Buffer
	log.SetOutput(&lines)
	results, workers := make([]any, len(o.Deliveries)), make(chan bool, o.Workers)
	var group sync.WaitGroup
	for at, delivery := range o.Deliveries {
		handle := func(ctx context.Context, tx T, _ postrider.Message) error {
			if _, err := open(tx).play(ctx, delivery.Steps); err != nil || delivery.End != "rollback" {
				return err
			}
			return errStop
		}
		workers <- true
		group.Go(func() {
			var err error
			event := postrider.Message{ID: delivery.ID, Key: "k", Topic: "t"}
			if results[at], err = inbox.HandleOnce(ctx, event, handle); err == errStop {
				results[at] = "own "
			} else if err != nil {
				results[at] = err.Error()
			}
			<-workers
		})
	}
	group.Wait()
	log.SetOutput(os.Stderr)
	for at, result := range results {
		if text, isError := result.(string); isError {
			results[at] = fmt.Sprintf("%s %s", text, regexp.MustCompile("event "+o.Deliveries[at].ID+".*").Find(lines.Bytes()))
		}
	}
	return results
}
