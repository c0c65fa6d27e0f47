package postrider

// Handles each event once: its id, the reader's cursor and the handler's changes are one commit.

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"strconv"
	"time"
)

// A Handler must make its changes through tx, and return the database's errors.
type Handler[T any] func(ctx context.Context, tx T, event Message) error

// An Inbox remembers which events a consumer has handled.
type Inbox[T any] struct {
	// Keep is how long ids are remembered. The default is 14 days.
	Keep     time.Duration
	client   *Client[T]
	consumer string
}

// Inbox returns the inbox of a consumer, whose name you choose.
func (c *Client[T]) Inbox(consumer string) Inbox[T] { return Inbox[T]{client: c, consumer: consumer} }

// HandleOnce runs the handler in a transaction, and commits. It reports false for a repeated event.
func (in Inbox[T]) HandleOnce(ctx context.Context, event Message, handler Handler[T]) (isNew bool, err error) {
	err = in.client.driver.Transact(ctx, func(tx T) (err error) {
		isNew, err = in.handle(ctx, tx, event, handler)
		return err
	})
	if err != nil {
		return false, err
	}
	in.pruneSometimes(ctx)
	return isNew, nil
}

// ReadFeed handles each event of the HTTP feed once, until the context ends or the handler fails.
func (in Inbox[T]) ReadFeed(ctx context.Context, feed Feed, handler Handler[T]) error {
	reader, err := feed.open()
	for err == nil {
		var cursor string
		var steps []step
		err = in.client.driver.Transact(ctx, func(tx T) (err error) {
			if err = checkConsumer(in.consumer); err == nil {
				cursor, err = in.client.Tx(tx).run(ctx, readCursor, in.consumer)
			}
			return err
		})
		if err == nil {
			steps, err = reader.fetch(ctx, cursor)
		}
		if err == nil {
			err = in.follow(ctx, cursor, steps, handler)
		}
	}
	return err
}

// follow stops early if another reader of this consumer has moved the cursor.
func (in Inbox[T]) follow(ctx context.Context, cursor string, steps []step, handler Handler[T]) error {
	for _, next := range steps {
		var isSaved bool
		err := in.client.driver.Transact(ctx, func(tx T) error {
			result, err := in.client.Tx(tx).runInside(ctx, ErrInboxTransaction, saveCursor, in.consumer, next.cursor, cursor)
			if isSaved, _ = strconv.ParseBool(result); isSaved && next.event != nil {
				_, err = in.handle(ctx, tx, *next.event, handler)
			}
			return err
		})
		if err != nil || !isSaved {
			return err
		}
		cursor = next.cursor
		in.pruneSometimes(ctx)
	}
	return nil
}

func (in Inbox[T]) handle(ctx context.Context, tx T, event Message, handler Handler[T]) (bool, error) {
	inbox := in.client.Tx(tx)
	if isNew, err := inbox.FirstTime(ctx, in.consumer, event.ID); !isNew {
		return false, err
	}
	if err := handler(ctx, tx, event); err != nil {
		return false, err
	}
	// A handler that ignored a database's error may have lost the transaction.
	isLost, err := inbox.FirstTime(ctx, in.consumer, event.ID)
	if isLost {
		err = refuse(ErrInboxTransaction, "the handler's transaction was rolled back; return the database's errors")
	}
	return err == nil, err
}

// pruneSometimes acts in one call of a hundred. Chance needs no state, so short processes prune too.
func (in Inbox[T]) pruneSometimes(ctx context.Context) {
	if rand.N(100) != 0 {
		return
	}
	err := in.client.driver.Transact(ctx, func(tx T) error {
		_, err := in.client.Tx(tx).PruneInbox(ctx, in.consumer, cmp.Or(in.Keep, 14*24*time.Hour))
		return err
	})
	// The event is handled, so its call must not fail.
	if err != nil && ctx.Err() == nil {
		slog.WarnContext(ctx, "postrider: cannot prune the inbox", "error", err)
	}
}
