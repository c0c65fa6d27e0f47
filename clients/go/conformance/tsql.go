package main

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"regexp"
	"strings"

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
	// A reader sends its statements only after answers, so these are read from the source.
	source, err := os.ReadFile("statements.go")
	for _, found := range regexp.MustCompile("`(exec .*_cursor.*)`").FindAllStringSubmatch(string(source), -1) {
		r.sent = append(r.sent, fmt.Sprintf(found[1], strings.ReplaceAll(schema, "]", "]]")))
	}
	return r.sent, err
}
