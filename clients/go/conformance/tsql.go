package main

import (
	"context"
	"database/sql"

	"postrider"
)

// recorder notes each statement, which then fails on a closed pool.
type recorder struct {
	*sql.DB
	sent []string
}

func (r *recorder) Commit() error { return nil }

func (r *recorder) QueryRowContext(ctx context.Context, query string, _ ...any) *sql.Row {
	r.sent = append(r.sent, query)
	return r.DB.QueryRowContext(ctx, query)
}

func recordTSQL(ctx context.Context, schema string) ([]string, error) {
	db, err := sql.Open("pgx", "")
	if err == nil {
		err = db.Close()
	}
	if err != nil {
		return nil, err
	}
	r := &recorder{DB: db}
	tx := postrider.SQLServer(r, postrider.WithSchema(schema))
	_, _ = tx.Append(ctx, postrider.Event{})
	_, _ = tx.Cancel(ctx, "01020304-0506-4708-890a-0b0c0d0e0f01")
	_, _ = tx.FirstTime(ctx, "c", "01020304-0506-4708-890a-0b0c0d0e0f01")
	_, _ = tx.PruneInbox(ctx, "c", 0)
	_, _ = tx.Appended(ctx)
	_ = tx.Reset(ctx)
	return r.sent, nil
}
