// The application around the pages' consumers. Each block goes below its name.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/messaging/azservicebus"
	"github.com/confluentinc/confluent-kafka-go/v2/kafka"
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
	// block: handle
	switch os.Getenv("TRANSPORT") {
	case "feed":
		// block: feed
	case "kafka":
		// block: kafka
	default:
		// block: servicebus
	}
}
