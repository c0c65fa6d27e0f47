// Conformance answers the kit's requests; see clients/kit/README.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"postrider"
)

type event struct {
	Key                          any
	ID, Topic, Type, ContentType string
	Headers                      map[string]string
	JSON                         any
	Base64                       *[]byte
	NotBefore                    time.Time
}

type step struct {
	Do, End, Text, Consumer, ID, On string
	Event                           event
	Events                          []event
	Steps, Unawaited, After         []step
	Ignore, Catch, Own, Panic       bool
	Joins                           bool
	Cancel                          *int
	Seconds                         int
}

type once struct {
	Consumer, ID, Audit string
	Hook                []string
	Deliveries          []step
	Workers             int
	Single              bool
	Feed                *struct {
		URL, Token string
		Restart    bool
	}
}

type request struct {
	step
	Op, Driver, Schema, Outbox, Traceparent string

	DB                                struct{ Kind, URL, Path, DSN string }
	Copies, Count                     int
	Once                              *once
	Transport, Key, Type, ContentType string
	Keys                              []string
	Headers                           map[string]string
	Base64                            []byte
}

func (e event) build() postrider.Event {
	built := postrider.Event{
		Key: fmt.Sprint(e.Key), Topic: e.Topic, Type: e.Type, Payload: e.JSON,
		ContentType: e.ContentType, Headers: e.Headers, ID: e.ID, NotBefore: e.NotBefore,
	}
	if e.Base64 != nil {
		built.Payload = *e.Base64
	}
	return built
}

func show(messages ...postrider.Message) []any {
	shown := []any{}
	for _, m := range messages {
		var due any
		if !m.NotBefore.IsZero() {
			due = m.NotBefore
		}
		shown = append(shown, map[string]any{
			"id": m.ID, "key": m.Key, "topic": m.Topic, "type": m.Type, "notBefore": due, "time": m.Time,
			"contentType": m.ContentType, "headers": m.Headers, "base64": m.Payload,
		})
	}
	return shown
}

func codeOf(err error) postrider.Code {
	var refusal *postrider.Error
	if errors.As(err, &refusal) {
		return refusal.Code
	}
	return "other"
}

func decode(r request) (postrider.Message, error) {
	header, values := http.Header{}, map[string]any{}
	for name, value := range r.Headers {
		header.Set(name, value)
		values[name] = value
	}
	switch r.Transport {
	case "webhook":
		return postrider.FromWebhook(header, r.Base64, r.Keys...)
	case "kafka":
		return postrider.FromKafka([]byte(r.Key), r.Headers, r.Base64)
	case "servicebus":
		return postrider.FromServiceBus(r.ID, &r.Key, &r.Type, &r.ContentType, values, r.Base64)
	case "rabbitmq":
		return postrider.FromRabbitMQ(r.ID, r.Type, r.ContentType, values, r.Base64)
	case "nats":
		return postrider.FromNATS(header, r.Base64)
	case "redis":
		values["payload"] = r.Base64
		return postrider.FromRedis(values)
	case "sqs":
		return postrider.FromSQS(r.Headers, string(r.Base64))
	case "feed":
		return postrider.FromFeed(r.Base64)
	}
	return postrider.VerifyWebhook(header, r.Base64, r.Keys...)
}

func answer(ctx context.Context, r request) (any, error) {
	switch r.Op {
	case "verify", "decode":
		message, err := decode(r)
		return show(message), err
	case "sign":
		header, body, err := postrider.SignWebhook(r.Keys[0], r.Event.build())
		headers := map[string]string{}
		for name := range header {
			headers[name] = header.Get(name)
		}
		return []any{map[string]any{"headers": headers, "base64": body}}, err
	case "tsql":
		return recordTSQL(ctx, r.Schema)
	case "bench":
		return bench(ctx, r)
	}
	results := make([][]any, max(r.Copies, 1))
	errs := make([]error, len(results))
	var group sync.WaitGroup
	for i := range results {
		group.Go(func() { results[i], errs[i] = transact(ctx, r) })
	}
	group.Wait()
	return slices.Concat(results...), errors.Join(errs...)
}

func main() {
	input := json.NewDecoder(os.Stdin)
	input.UseNumber()
	for {
		r := request{Schema: "postrider", Outbox: "outbox"}
		if err := input.Decode(&r); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		results, err := answer(context.Background(), r)
		reply := map[string]any{"results": results}
		if err != nil {
			reply = map[string]any{"error": codeOf(err), "message": err.Error()}
		}
		if err := json.NewEncoder(os.Stdout).Encode(reply); err != nil {
			log.Fatal(err)
		}
	}
}
