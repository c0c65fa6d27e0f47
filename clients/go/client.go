package postrider

import (
	"context"
	"database/sql"
	"encoding/json"
	"sync"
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
	// connection is nil for a pool.
	connection any
}

// busy has a channel for each connection that an inbox uses. It closes when that use ends.
var busy sync.Map

type heldKey struct{ connection any }

// transact makes the calls on one connection take turns, or they would share a transaction.
func (c *Client[T]) transact(ctx context.Context, work func(context.Context, T) error) error {
	if c.connection != nil {
		own := make(chan struct{})
		for {
			other, isBusy := busy.LoadOrStore(c.connection, own)
			if !isBusy {
				break
			} else if ctx.Value(heldKey{c.connection}) == other {
				return refuse(ErrInboxTransaction, "a transaction is open already; call FirstTime inside it")
			}
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-other.(chan struct{}):
			}
		}
		defer close(own)
		defer busy.Delete(c.connection)
		ctx = context.WithValue(ctx, heldKey{c.connection}, own)
	}
	return c.driver.Transact(ctx, func(tx T) error { return work(ctx, tx) })
}

// NewClient returns a client for any library.
func NewClient[T any](driver Driver[T], options ...Option) *Client[T] {
	return &Client[T]{driver: driver, options: options}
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
		defer func() { _ = tx.Rollback(ctx) }()
		if err := work(tx); err != nil {
			return err
		}
		return tx.Commit(ctx)
	}}, options...)
	switch pool.(type) {
	case interface{ IsClosed() bool }, interface{ Release() }: // A pool has neither method.
		client.connection = pool
	}
	return client
}

// NewSQL returns a client for database/sql. Pass [Postgres], [MySQL], [SQLite] or [SQLServer].
func NewSQL(db *sql.DB, database func(SQLTx, ...Option) *Tx, options ...Option) *Client[*sql.Tx] {
	wrap := func(tx *sql.Tx, options ...Option) *Tx { return database(tx, options...) }
	return NewClient(Driver[*sql.Tx]{wrap, func(ctx context.Context, work func(*sql.Tx) error) error {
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
	return payload, err
}
