// Consumes events from the broker that $TRANSPORT names. README.md explains it.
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
	running, release := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer release()

	// handle returns the reason to set the message aside, if any, and whether the consumer must stop.
	handle := func(place string, decode func() (postrider.Message, error), keepAlive func()) (string, bool) {
		done := make(chan bool)
		defer func() { done <- true }()
		go func() {
			for {
				select {
				case <-done:
					return
				case <-time.After(time.Second):
					keepAlive()
				}
			}
		}()
		tries := 0
		counted := func(ctx context.Context, tx pgx.Tx, event postrider.Message) (err error) {
			defer func() {
				if value := recover(); value != nil {
					err = fmt.Errorf("panic: %v", value)
				}
			}()
			tries++
			return ship(ctx, tx, event)
		}
		for running.Err() == nil {
			name := "the message"
			event, err := decode()
			if err == nil {
				name = fmt.Sprintf("event %s of key %s", event.ID, event.Key)
				if _, err = inbox.HandleOnce(ctx, event, counted); err == nil {
					return "", false
				}
			}
			reason := fmt.Sprintf("%s at %s: %v", name, place, err)
			if event.ID == "" || tries >= 10 {
				log.Print("gave up on ", reason)
				return reason, false
			}
			log.Print("will retry ", reason)
			select {
			case <-running.Done():
			case <-time.After(min(time.Second<<min(tries, 5), 30*time.Second)):
			}
		}
		return "", true
	}

	switch os.Getenv("TRANSPORT") {
	case "kafka":
		producer := must(kafka.NewProducer(&kafka.ConfigMap{"bootstrap.servers": "localhost:9092"}))
		defer producer.Close()
		consumer := must(kafka.NewConsumer(&kafka.ConfigMap{
			"bootstrap.servers": "localhost:9092", "group.id": "shipping", "group.instance.id": "one",
			"auto.offset.reset": "earliest", "enable.auto.commit": false, "max.poll.interval.ms": 1_800_000,
		}))
		defer consumer.Close()
		must(0, consumer.Subscribe("orders", nil))
		for running.Err() == nil {
			record, err := consumer.ReadMessage(time.Second)
			if problem, ok := err.(kafka.Error); ok && record == nil && !problem.IsFatal() {
				if !problem.IsTimeout() {
					log.Print(problem)
				}
				continue
			}
			headers := map[string][]byte{}
			for _, header := range must(record, err).Headers {
				headers[header.Key] = header.Value
			}
			decode := func() (postrider.Message, error) { return postrider.FromKafka(record.Key, headers, record.Value) }
			if reason, stopped := handle(record.TopicPartition.String(), decode, func() {}); stopped {
				break
			} else if reason != "" {
				topic, report := "orders-dead", make(chan kafka.Event, 1)
				to := kafka.TopicPartition{Topic: &topic, Partition: kafka.PartitionAny}
				must(0, producer.Produce(&kafka.Message{TopicPartition: to, Key: record.Key, Value: record.Value, Headers: record.Headers}, report))
				must(0, (<-report).(*kafka.Message).TopicPartition.Error)
			}
			if _, err := consumer.CommitMessage(record); err != nil {
				log.Print("cannot commit: ", err)
			}
		}
	case "servicebus":
		client := must(azservicebus.NewClientFromConnectionString(os.Getenv("SERVICEBUS_CONNECTION_STRING"), nil))
		defer client.Close(ctx)
		for running.Err() == nil {
			session, err := client.AcceptNextSessionForQueue(running, "orders", nil)
			if idle := new(azservicebus.Error); running.Err() != nil || errors.As(err, &idle) && idle.Code == azservicebus.CodeTimeout {
				continue
			}
			messages, err := must(session, err).ReceiveMessages(running, 30, nil)
			if running.Err() != nil {
				break
			}
			for _, m := range must(messages, err) {
				decode := func() (postrider.Message, error) {
					return postrider.FromServiceBus(m.MessageID, m.SessionID, m.Subject, m.ContentType, m.ApplicationProperties, m.Body)
				}
				renew := func() { must(0, session.RenewSessionLock(ctx, nil)) }
				if reason, stopped := handle(fmt.Sprint("sequence ", *m.SequenceNumber), decode, renew); stopped {
					break
				} else if reason != "" {
					reason = strings.ToValidUTF8(fmt.Sprintf("%.1000s", reason), "?")
					must(0, session.DeadLetterMessage(ctx, m, &azservicebus.DeadLetterOptions{ErrorDescription: &reason}))
				} else {
					must(0, session.CompleteMessage(ctx, m, nil))
				}
			}
			must(0, session.Close(ctx))
		}
	default:
		log.Fatal("set TRANSPORT to kafka or servicebus")
	}
}
