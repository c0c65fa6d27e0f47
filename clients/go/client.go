package postrider

import (
	"context"
	"database/sql"
	"encoding/json"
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
}

// NewClient returns a client for any library.
func NewClient[T any](driver Driver[T], options ...Option) *Client[T] {
	return &Client[T]{driver, options}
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
	return NewClient(Driver[T]{wrap, func(ctx context.Context, work func(T) error) error {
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
