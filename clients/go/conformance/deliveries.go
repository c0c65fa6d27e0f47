package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"regexp"
	"sync"
	"sync/atomic"

	"postrider"
)

// Go has no awaits to count. A driver calls Done several times for each statement, before it sends
// and while it waits, so this context ends at one of those calls.
type countdown struct {
	context.Context
	cancel func()
	left   atomic.Int64
}

func (c *countdown) Done() <-chan struct{} {
	if c.left.Add(-1) < 0 {
		c.cancel()
	}
	return c.Context.Done()
}

func deliver[T any](ctx context.Context, delivery step, inbox postrider.Inbox[T], open func(T) session) (result any) {
	var lent []session
	var parallel sync.WaitGroup
	defer func() {
		if value := recover(); value != nil {
			result = fmt.Sprint(value)
		}
		parallel.Wait()
		for _, s := range lent {
			_, _ = s.play(context.WithoutCancel(ctx), delivery.After)
		}
	}()
	if delivery.Cancel != nil {
		inner, cancel := context.WithCancel(ctx)
		defer cancel()
		counted := &countdown{Context: inner, cancel: cancel}
		counted.left.Store(int64(*delivery.Cancel))
		ctx = counted
	}
	event := postrider.Message{ID: delivery.ID, Key: "k", Topic: "t"}
	isNew, err := inbox.HandleOnce(ctx, event, func(ctx context.Context, tx T, _ postrider.Message) error {
		lent = append(lent, open(tx))
		other := make(chan error, 1)
		parallel.Go(func() {
			_, err := open(tx).play(ctx, delivery.Unawaited)
			other <- err
		})
		_, err := open(tx).play(ctx, delivery.Steps)
		if err == nil && delivery.Joins {
			err = <-other
		}
		if err != nil || delivery.End != "rollback" {
			return err
		} else if delivery.Panic {
			panic(errStop)
		}
		return errStop
	})
	if err == errStop {
		return "own "
	} else if err != nil {
		return err.Error()
	}
	return isNew
}

func audit(ctx context.Context, r request) error {
	conn, err := connectPgx(ctx, r)
	if err != nil {
		return err
	}
	_, err = conn.Exec(ctx, r.Once.Audit)
	return errors.Join(err, conn.Close(ctx))
}

// deliverAll adds the log's lines to each error, because they name its event.
func deliverAll[T any](ctx context.Context, r request, inbox postrider.Inbox[T], open func(T) session) ([]any, error) {
	var lines bytes.Buffer
	log.SetOutput(&lines)
	defer log.SetOutput(os.Stderr)
	o := r.Once
	results, workers := make([]any, len(o.Deliveries)), make(chan bool, o.Workers)
	var group sync.WaitGroup
	for at, delivery := range o.Deliveries {
		workers <- true
		group.Go(func() {
			results[at] = deliver(ctx, delivery, inbox, open)
			<-workers
		})
		if o.Audit != "" && delivery.Cancel != nil {
			group.Wait()
			if err := audit(ctx, r); err != nil {
				return nil, err
			}
		}
	}
	group.Wait()
	for at, result := range results {
		if text, isError := result.(string); isError {
			results[at] = fmt.Sprintf("%s %s", text, regexp.MustCompile("event "+o.Deliveries[at].ID+".*").Find(lines.Bytes()))
		}
	}
	return results, nil
}
