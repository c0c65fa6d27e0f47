package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"

	"postrider"
)

// session is an open transaction of either driver.
type session struct {
	request
	wrap func(...postrider.Option) *postrider.Tx
	exec func(string) error
	ends map[string]func() error
	// onPool runs a statement through the inbox's pool.
	onPool func(string) error
}

func transact(ctx context.Context, r request) ([]any, error) {
	if r.Driver == "pgx" {
		return transactPgx(ctx, r)
	}
	name, url, wrap := "pgx", r.DB.URL, postrider.Postgres
	switch r.DB.Kind {
	case "sqlite":
		name, url, wrap = "sqlite3", r.DB.Path+"?_txlock=immediate&_timeout=30000", postrider.SQLite
	case "mysql":
		// This character set has no emoji.
		name, url, wrap = "mysql", r.DB.DSN+"?charset=utf8mb3", postrider.MySQL
	case "sqlserver":
		name, wrap = "sqlserver", postrider.SQLServer
	}
	db, err := sql.Open(name, url)
	if err != nil {
		return nil, err
	}
	defer func() { _ = db.Close() }()
	open := func(tx *sql.Tx) session {
		return session{
			request: r,
			wrap:    func(options ...postrider.Option) *postrider.Tx { return wrap(tx, options...) },
			exec:    func(sql string) error { _, err := tx.ExecContext(ctx, sql); return err },
			ends:    map[string]func() error{"COMMIT": tx.Commit, "ROLLBACK": tx.Rollback},
			onPool:  func(sql string) error { _, err := db.ExecContext(ctx, sql); return err },
		}
	}
	if r.Once != nil {
		db.SetMaxIdleConns(16)
		db.SetMaxOpenConns(16)
		if r.Once.Single {
			db.SetMaxOpenConns(1)
		}
		return useInbox(ctx, r, postrider.NewSQL(db, wrap, postrider.WithSchema(r.Schema)), open)
	}
	if r.Driver == "gorm" {
		return transactGorm(ctx, db, open)
	}
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return nil, err
	}
	return open(tx).finish(ctx, tx.Commit, tx.Rollback)
}

func connectPgx(ctx context.Context, r request) (*pgx.Conn, error) {
	return pgx.Connect(ctx, r.DB.URL+"?sslmode=disable")
}

func beginPgx(ctx context.Context, r request) (pgx.Tx, error) {
	conn, err := connectPgx(ctx, r)
	if err != nil {
		return nil, err
	}
	return conn.Begin(ctx)
}

func transactPgx(ctx context.Context, r request) ([]any, error) {
	conn, err := connectPgx(ctx, r)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close(ctx) }()
	open := func(tx pgx.Tx) session {
		return session{
			request: r,
			wrap:    func(options ...postrider.Option) *postrider.Tx { return postrider.Pgx(tx, options...) },
			exec:    func(sql string) error { _, err := tx.Exec(ctx, sql); return err },
			ends: map[string]func() error{
				"COMMIT":   func() error { return tx.Commit(ctx) },
				"ROLLBACK": func() error { return tx.Rollback(ctx) },
			},
		}
	}
	if r.Once != nil && r.Once.Workers > 0 && !r.Once.Single {
		pool, err := pgxpool.New(ctx, r.DB.URL+"?sslmode=disable&pool_max_conns=16")
		if err != nil {
			return nil, err
		}
		defer pool.Close()
		return useInbox(ctx, r, postrider.NewPgx(pool), func(tx pgx.Tx) session {
			s := open(tx)
			s.onPool = func(sql string) error { _, err := pool.Exec(ctx, sql); return err }
			return s
		})
	}
	if r.Once != nil {
		return useInbox(ctx, r, postrider.NewPgx(conn), open)
	}
	tx, err := conn.Begin(ctx)
	if err != nil {
		return nil, err
	}
	return open(tx).finish(ctx, func() error { return tx.Commit(ctx) }, func() error { return tx.Rollback(ctx) })
}

var errStop = errors.New("the handler fails")

func useInbox[T any](ctx context.Context, r request, client *postrider.Client[T], open func(T) session) ([]any, error) {
	var seen []any
	handle := func(ctx context.Context, tx T, event postrider.Message) error {
		if _, err := open(tx).play(ctx, r.Steps); err != nil || r.End == "rollback" || event.Type == "Stop" {
			return errors.Join(err, errStop)
		}
		seen = append(seen, event.ID)
		return nil
	}
	inbox, feed := client.Inbox(r.Once.Consumer), r.Once.Feed
	if r.Once.Hook != nil {
		inbox.OnFailure = func(_ context.Context, failure postrider.Failure) postrider.Decision {
			seen = append(seen, fmt.Sprintf("%v %s", failure, codeOf(failure.Err)))
			return postrider.Decision(slices.Index([]string{"stop", "retry", "skip"}, r.Once.Hook[failure.Attempt-1]))
		}
	}
	if r.Once.Deliveries != nil {
		return deliverAll(ctx, r, inbox, open)
	}
	if feed == nil {
		isNew, err := inbox.HandleOnce(ctx, postrider.Message{ID: r.Once.ID}, handle)
		return []any{isNew}, err
	}
	err := inbox.ReadFeed(ctx, postrider.Feed{URL: feed.URL, Token: feed.Token, RestartWhenGone: feed.Restart}, handle)
	if errors.Is(err, errStop) {
		return seen, nil
	}
	return nil, err
}

func (s session) finish(ctx context.Context, commit, rollback func() error) ([]any, error) {
	results, err := s.play(ctx, s.Steps)
	if err != nil || s.End == "rollback" {
		commit = rollback
	}
	if err = errors.Join(err, commit()); err == nil {
		_, err = s.play(ctx, s.After)
	}
	return results, err
}

func (s session) play(ctx context.Context, steps []step) ([]any, error) {
	var results []any
	for _, step := range steps {
		result, err := s.do(ctx, step)
		if err != nil && !step.Catch {
			return nil, err
		} else if err != nil {
			result = codeOf(err)
		}
		results = append(results, result)
	}
	return results, nil
}

func (s session) do(ctx context.Context, step step) (any, error) {
	options := []postrider.Option{postrider.WithSchema(s.Schema), postrider.WithOutbox(s.Outbox)}
	if step.Ignore {
		options = append(options, postrider.IgnoreDuplicates())
	}
	if s.Traceparent != "" {
		inject := func(_ context.Context, headers map[string]string) { headers["traceparent"] = s.Traceparent }
		options = append(options, postrider.WithTrace(inject))
	}
	tx := s.wrap(options...)
	switch step.Do {
	case "append":
		return tx.Append(ctx, step.Event.build())
	case "appendAll":
		var events []postrider.Event
		for _, event := range step.Events {
			events = append(events, event.build())
		}
		return tx.AppendAll(ctx, events)
	case "cancel":
		return tx.Cancel(ctx, step.ID)
	case "firstTime":
		return tx.FirstTime(ctx, step.Consumer, step.ID)
	case "pruneInbox":
		return tx.PruneInbox(ctx, step.Consumer, time.Duration(step.Seconds)*time.Second)
	case "appended":
		messages, err := tx.Appended(ctx)
		return show(messages...), err
	case "committed":
		messages, err := tx.Committed(ctx)
		return show(messages...), err
	case "reset":
		return nil, tx.Reset(ctx)
	case "savepoint":
		return s.nest(ctx, step)
	}
	if step.On != "" {
		return nil, s.onPool(step.Text)
	} else if step.Own {
		return nil, s.ends[step.Text]()
	}
	return nil, s.exec(step.Text)
}

func (s session) nest(ctx context.Context, step step) (any, error) {
	save, undo := "SAVEPOINT s", "ROLLBACK TO s"
	if s.DB.Kind == "sqlserver" {
		save, undo = "save transaction s", "rollback transaction s"
	}
	if err := s.exec(save); err != nil {
		return nil, err
	}
	results, err := s.play(ctx, step.Steps)
	if err == nil && step.End == "rollback" {
		err = s.exec(undo)
	}
	return results, err
}
