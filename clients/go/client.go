package postrider

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
)

// A Driver adapts the transactions of a library that this package does not know.
type Driver[T any] struct {
	// Wrap is a function such as [Postgres], for this kind of transaction.
	Wrap func(tx T, options ...Option) *Tx
	// Transact begins a transaction, and commits it if work returns nil. Otherwise it rolls back.
	Transact func(ctx context.Context, work func(tx T) error) error
}

// A Client holds a pool and the options, for transactions of type T. It is safe for concurrent use.
type Client[T any] struct {
	driver  Driver[T]
	options []Option
	// source is the pool or the connection. It is nil for a Driver of the application.
	source       any
	isConnection bool
	// measure returns the size of the pool, or 0 if it has no limit.
	measure func() int
}

// transact makes the calls on one connection take turns, or they would share a transaction. Of a
// pool, it leaves one connection to the application.
func (c *Client[T]) transact(ctx context.Context, work func(context.Context, T) error) error {
	run := func(ctx context.Context) error {
		return c.driver.Transact(ctx, func(tx T) error { return work(ctx, tx) })
	}
	if c.isConnection {
		if isHeld(ctx, c.source) {
			return refuse(ErrInboxTransaction, "a transaction is open already; call FirstTime inside it")
		}
		return takeTurn(ctx, c.source, 1, run)
	}
	// A call from within a handler would wait for that handler's turn.
	if size := c.measure(); size > 0 && !isHeld(ctx, c.source) {
		return takeTurn(ctx, c.source, max(1, size-1), run)
	}
	return run(ctx)
}

// NewClient returns a client for any library.
func NewClient[T any](driver Driver[T], options ...Option) *Client[T] {
	return &Client[T]{driver: driver, options: options, measure: func() int { return 0 }}
}

// NewPgx returns a client for a pool of pgx, or for a connection that only the inbox uses.
func NewPgx[T interface {
	PgxTx[R]
	Rollback(ctx context.Context) error
}, R Row](pool interface {
	Begin(ctx context.Context) (T, error)
	Ping(ctx context.Context) error
}, options ...Option) *Client[T] {
	wrap := func(tx T, options ...Option) *Tx { return Pgx[R](tx, options...) }
	client := NewClient(Driver[T]{wrap, func(ctx context.Context, work func(T) error) error {
		tx, err := pool.Begin(ctx)
		if err != nil {
			return err
		}
		defer func() {
			// With a context that has ended, pgx would close the connection instead.
			ctx, release := context.WithTimeout(context.WithoutCancel(ctx), retryTime)
			defer release()
			_ = tx.Rollback(ctx)
		}()
		if err := work(tx); err != nil {
			return err
		}
		return tx.Commit(ctx)
	}}, options...)
	client.source, client.measure = pool, func() int { return measurePgxPool(pool) }
	switch pool.(type) {
	case interface{ IsClosed() bool }, interface{ Release() }: // A pool has neither method.
		client.isConnection = true
	}
	return client
}

// NewSQL returns a client for database/sql. Pass [Postgres], [MySQL], [SQLite] or [SQLServer].
func NewSQL(db *sql.DB, database func(SQLTx, ...Option) *Tx, options ...Option) *Client[*sql.Tx] {
	wrap := func(tx *sql.Tx, options ...Option) *Tx { return database(tx, options...) }
	client := NewClient(Driver[*sql.Tx]{wrap, func(ctx context.Context, work func(*sql.Tx) error) error {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()
		if err := work(tx); err != nil {
			return err
		}
		return tx.Commit()
	}}, options...)
	client.source, client.measure = db, func() int { return db.Stats().MaxOpenConnections }
	return client
}

// Tx wraps your transaction with the client's options.
func (c *Client[T]) Tx(tx T) *Tx { return c.driver.Wrap(tx, c.options...) }

// An EventType ties a topic and a name to the type of a payload.
type EventType[P any] struct{ Topic, Name string }

// New returns an event to append.
func (t EventType[P]) New(key string, payload P) Event {
	return Event{Key: key, Topic: t.Topic, Type: t.Name, Payload: payload}
}

// Matches reports whether the event has this topic and name.
func (t EventType[P]) Matches(m Message) bool { return m.Topic == t.Topic && m.Type == t.Name }

// Read decodes the JSON payload of an event that matches.
func (t EventType[P]) Read(m Message) (payload P, err error) {
	if !t.Matches(m) {
		return payload, refuse(ErrMessageInvalid, "the event is no %s; ask Matches first", t.Name)
	}
	err = json.Unmarshal(m.Payload, &payload)
	var syntax *json.SyntaxError
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		mismatch.Value, _, _ = strings.Cut(mismatch.Value, " ") // As in "number 4111".
	} else if err != nil && !errors.As(err, &syntax) {
		err = payloadError{err}
	}
	return payload, err
}

// A payloadError hides the text of its cause, since a field's own decoder may quote the value.
type payloadError struct{ cause error }

func (e payloadError) Error() string {
	return fmt.Sprintf("postrider: a value of the payload does not fit its field (%T)", e.cause)
}

func (e payloadError) Unwrap() error { return e.cause }
