package postrider

// Handles each event once: its id, the reader's cursor and the handler's changes are one commit.

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"strings"
	"time"
)

// A Handler must make its changes through tx, and return the database's errors.
type Handler[T any] func(ctx context.Context, tx T, event Message) error

// A Decision is what an inbox does after a handler has failed.
type Decision int

// Stop returns the error. Retry runs the handler again, after a pause that grows. Skip goes on,
// and leaves the event unhandled.
const (
	Stop Decision = iota
	Retry
	Skip
)

// A Failure is what [Inbox.OnFailure] decides about.
type Failure struct {
	Event Message
	Place string
	Err   error
	// Attempt starts at 1 in each call.
	Attempt int
}

// String names the event's id, key and place.
func (f Failure) String() string {
	return fmt.Sprintf("event %s (key %s, %s)", f.Event.ID, f.Event.Key, f.Place)
}

// A panicError is a handler's panic on its way to the hook.
type panicError struct {
	value any
	stack []byte
}

// Error shows only the runtime's own texts, because any other value may quote the payload.
func (e *panicError) Error() string {
	if cause, isRuntimes := e.value.(runtime.Error); isRuntimes {
		return "the handler panicked: " + cause.Error()
	}
	return fmt.Sprintf("the handler panicked with a %T", e.value)
}

func (e *panicError) Unwrap() error {
	cause, _ := e.value.(error)
	return cause
}

func (h Handler[T]) callSafely(ctx context.Context, tx T, event Message) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = &panicError{value, debug.Stack()}
		}
	}()
	return h(ctx, tx, event)
}

// Each try discards one dead connection, and a usual pool has fewer than maxTries.
const maxTries, retryTime = 20, 5 * time.Second

// An Inbox remembers which events a consumer has handled.
type Inbox[T any] struct {
	// Keep is how long ids are remembered. The default is 14 days.
	Keep time.Duration
	// OnFailure is asked after a handler has failed. Without it, the inbox stops.
	OnFailure func(ctx context.Context, failure Failure) Decision

	client          *Client[T]
	outlastsOutages bool
	consumer        string
}

// Inbox returns the inbox of a consumer, whose name you choose.
func (c *Client[T]) Inbox(consumer string) Inbox[T] { return Inbox[T]{client: c, consumer: consumer} }

// HandleOnce runs the handler in a transaction, and commits. It reports false for a repeated or
// skipped event. It returns the handler's error unchanged, and names the event in slog's log.
// A handler's panic is a failure too. Unless the hook retries or skips, the panic then goes on.
func (in Inbox[T]) HandleOnce(ctx context.Context, event Message, handler Handler[T]) (isNew bool, err error) {
	return in.deliver(ctx, event, handler, nil)
}

// ReadFeed handles each event of the HTTP feed once, until the context ends or the handler fails.
func (in Inbox[T]) ReadFeed(ctx context.Context, feed Feed, handler Handler[T]) error {
	in.outlastsOutages = in.OnFailure != nil
	var name, cursor string
	reader, err := feed.open()
	if err = cmp.Or(err, checkConsumer(in.consumer)); err == nil {
		err = in.transact(ctx, nil, func(ctx context.Context, tx T) (err error) {
			name, err = in.client.Tx(tx).findCursorName(ctx, in.consumer, reader.filter)
			return err
		})
	}
	for err == nil {
		var steps []step
		err = in.transact(ctx, nil, func(ctx context.Context, tx T) (err error) {
			cursor, err = in.client.Tx(tx).run(ctx, readCursor, name)
			return err
		})
		if err == nil {
			steps, err = reader.fetch(ctx, cursor)
		}
		for _, next := range steps {
			m := &move{name: name, before: cursor, after: next.cursor}
			if next.event == nil {
				err = in.pass(ctx, m)
			} else {
				_, err = in.deliver(ctx, *next.event, handler, m)
			}
			if cursor = next.cursor; err != nil || m.isOvertaken {
				break
			}
		}
	}
	return err
}

func (in Inbox[T]) deliver(ctx context.Context, event Message, handler Handler[T], m *move) (bool, error) {
	place := "topic " + event.Topic
	if m != nil {
		place += ", cursor " + m.after
	}
	for number := 1; ; number++ {
		var a attempt
		err := in.try(ctx, &a, event, handler, m)
		if err == nil {
			in.pruneSometimes(ctx)
			return a.hasBegun, nil
		}
		var panicked *panicError
		if errors.As(err, &panicked) {
			slog.ErrorContext(ctx, "postrider: a handler panicked", "event", event.ID, "stack", string(panicked.stack))
		}
		switch in.decide(ctx, &a, Failure{event, place, err, number}) {
		case Skip:
			return false, in.pass(ctx, m)
		case Retry:
			err = sleep(ctx, 50*time.Millisecond<<min(number, 9))
		default:
			if panicked != nil {
				panic(panicked.value)
			}
		}
		if err != nil {
			return false, err
		}
	}
}

// decide logs the event, since wrapping the error would break callers that compare it.
func (in Inbox[T]) decide(ctx context.Context, a *attempt, failure Failure) (decision Decision) {
	note := fmt.Sprintf("postrider: %v failed", failure)
	if a.hasBegun && ctx.Err() == nil {
		// A mark of a past attempt does no harm, so this may fail.
		_ = in.client.transact(ctx, func(ctx context.Context, tx T) error {
			hasCommitted, err := a.own.remove(ctx, in.client.Tx(tx))
			if hasCommitted {
				note += "; its handler has committed some work, which a retry repeats"
			}
			return err
		})
		if in.OnFailure != nil {
			decision = in.OnFailure(ctx, failure)
		}
	}
	slog.WarnContext(ctx, note, "skipped", decision == Skip, "error", failure.Err)
	return decision
}

func (in Inbox[T]) try(ctx context.Context, a *attempt, event Message, handler Handler[T], m *move) error {
	var hasEnded bool
	finish := func(ctx context.Context, tx T) error {
		err := a.finish(ctx, in.client.Tx(tx))
		if a.isKept {
			err = m.save(ctx, in.client.Tx(tx))
		} else if err == nil {
			return refuse(ErrInboxTransaction, "the handler's transaction was rolled back, or it committed and "+
				"another attempt took over; leave the transaction open, and return the database's errors")
		}
		// The text is that of pgx.ErrTxClosed, which this package cannot import.
		hasEnded = errors.Is(err, ErrInboxTransaction) || errors.Is(err, sql.ErrTxDone) ||
			err != nil && strings.Contains(err.Error(), "tx is closed")
		return err
	}
	err := in.transact(ctx, a, func(ctx context.Context, tx T) error {
		rows := in.client.Tx(tx)
		// An adapter may run this work again after a conflict.
		*a = attempt{hasWaited: a.hasWaited}
		if isLocked, err := m.lock(ctx, rows); !isLocked {
			return err
		} else if err := a.claim(ctx, rows, in.consumer, event.ID); err != nil {
			return err
		} else if !a.hasBegun {
			return m.save(ctx, rows)
		} else if in.OnFailure != nil && event.Type == "postrider.malformed" {
			return refuse(ErrMessageInvalid, "the sender cannot read this row of its outbox")
		} else if err := handler.callSafely(ctx, tx, event); err != nil {
			return err
		}
		return finish(ctx, tx)
	})
	if hasEnded { // The handler has ended its transaction. The marks show whether it committed.
		return in.client.transact(ctx, finish)
	}
	return err
}

func (in Inbox[T]) pass(ctx context.Context, m *move) error {
	if m == nil {
		return nil
	}
	return in.transact(ctx, nil, func(ctx context.Context, tx T) error {
		if isLocked, err := m.lock(ctx, in.client.Tx(tx)); !isLocked {
			return err
		}
		return m.save(ctx, in.client.Tx(tx))
	})
}

// transact retries until a handler has begun, which repeats nothing but the inbox's own statements.
func (in Inbox[T]) transact(ctx context.Context, a *attempt, work func(context.Context, T) error) error {
	var firstFailure time.Time
	for tries := 1; ; tries++ {
		err := in.client.transact(ctx, work)
		var refusal *Error
		if err == nil || a != nil && a.hasBegun || errors.As(err, &refusal) && refusal.Code != ErrInboxLocked {
			return err
		}
		firstFailure = cmp.Or(firstFailure, time.Now())
		pause := time.Second
		if tries >= maxTries || time.Since(firstFailure) > retryTime {
			if !in.outlastsOutages {
				return err
			}
			slog.WarnContext(ctx, "postrider: cannot use the inbox's database; retrying", "error", err)
		} else if !errors.Is(err, errUnfinished) {
			pause = rand.N(time.Duration(tries) * 10 * time.Millisecond)
		}
		if err := sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// pruneSometimes acts in one call of a hundred. Chance needs no state, so short processes prune too.
func (in Inbox[T]) pruneSometimes(ctx context.Context) {
	if rand.N(100) != 0 {
		return
	}
	err := in.client.transact(ctx, func(ctx context.Context, tx T) error {
		_, err := in.client.Tx(tx).PruneInbox(ctx, in.consumer, cmp.Or(in.Keep, 14*24*time.Hour))
		return err
	})
	// The event is handled, so its call must not fail.
	if err != nil && ctx.Err() == nil {
		slog.WarnContext(ctx, "postrider: cannot prune the inbox", "error", err)
	}
}
