package main

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib"

	"postrider"
)

// session is an open transaction of either driver.
type session struct {
	request
	wrap func(...postrider.Option) *postrider.Tx
	exec func(string) error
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
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return nil, err
	}
	results, err := session{
		request: r,
		wrap:    func(options ...postrider.Option) *postrider.Tx { return wrap(tx, options...) },
		exec:    func(sql string) error { _, err := tx.ExecContext(ctx, sql); return err },
	}.play(ctx, r.Steps)
	if err != nil || r.End == "rollback" {
		return results, errors.Join(err, tx.Rollback())
	}
	return results, tx.Commit()
}

func beginPgx(ctx context.Context, r request) (pgx.Tx, error) {
	conn, err := pgx.Connect(ctx, r.DB.URL+"?sslmode=disable")
	if err != nil {
		return nil, err
	}
	return conn.Begin(ctx)
}

func transactPgx(ctx context.Context, r request) ([]any, error) {
	tx, err := beginPgx(ctx, r)
	if err != nil {
		return nil, err
	}
	defer func() { _ = tx.Conn().Close(ctx) }()
	results, err := session{
		request: r,
		wrap:    func(options ...postrider.Option) *postrider.Tx { return postrider.Pgx(tx, options...) },
		exec:    func(sql string) error { _, err := tx.Exec(ctx, sql); return err },
	}.play(ctx, r.Steps)
	if err != nil || r.End == "rollback" {
		return results, errors.Join(err, tx.Rollback(ctx))
	}
	return results, tx.Commit(ctx)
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
	case "reset":
		return nil, tx.Reset(ctx)
	case "savepoint":
		return s.nest(ctx, step)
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
