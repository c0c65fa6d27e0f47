// The application around the page's reader of the feed. The block goes below its name.
package main

import (
	"context"
	"log"
	"os"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postrider"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func ship(ctx context.Context, tx pgx.Tx, event postrider.Message) error {
	_, err := tx.Exec(ctx, "INSERT INTO shipments (details) VALUES ($1)", string(event.Payload))
	return err
}

func main() {
	ctx := context.Background()
	inbox := postrider.NewPgx(must(pgxpool.New(ctx, ""))).Inbox("shipping")
	// block: feed
}
