package postrider

// What is special to Go. The kit tests all that the languages share.

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"strings"
	"testing"
	"time"
)

func failWith(err error) *Tx {
	return newTx(sqlite, nil, func(context.Context, string, ...any) (string, error) { return "", err })
}

func TestOnlyATransactionIsAccepted(t *testing.T) {
	for value, want := range map[any]bool{&sql.Tx{}: true, &sql.DB{}: false, &sql.Conn{}: false} {
		if _, got := value.(SQLTx); got != want {
			t.Errorf("%T is accepted: %v", value, got)
		}
	}
}

func TestAnEventWithoutEncodingIsNamedAndNeverSent(t *testing.T) {
	for _, event := range []Event{
		{Key: "\xff"}, {Headers: map[string]string{"a": "\xff"}}, {Payload: make(chan int)}, {ID: "42"},
		{Payload: errors.New("only private fields")}, {Payload: struct{ total int }{1}},
	} {
		_, err := failWith(errors.New("sent")).AppendAll(context.Background(), []Event{{}, event})
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "events[1]") {
			t.Errorf("%v: %v", event, err)
		}
	}
}

func TestAnErrorKeepsItsCauseAndOthersAreUnchanged(t *testing.T) {
	cause := errors.New("twice [append.duplicate]")
	_, err := failWith(cause).Append(context.Background(), Event{})
	if !errors.Is(err, ErrDuplicate) || errors.Is(err, ErrInvalid) || !errors.Is(err, cause) {
		t.Error(err)
	}
	if _, err := failWith(sql.ErrTxDone).Append(context.Background(), Event{}); err != sql.ErrTxDone {
		t.Error(err)
	}
}

func TestTheTraceLeavesTheCallersHeadersAlone(t *testing.T) {
	own := map[string]string{"TraceState": "own"}
	r, _, _ := encode(Event{Headers: own}, map[string]string{"traceparent": "p", "tracestate": "s"}, nil)
	if len(own) != 1 || !maps.Equal(r.Headers, map[string]string{"traceparent": "p", "TraceState": "own"}) {
		t.Error(own, r.Headers)
	}
}

func TestAnErrorDoesNotQuoteThePayload(t *testing.T) {
	var typed EventType[struct {
		Count int8
		At    time.Time
	}]
	for _, payload := range []string{`{"Count": 4111}`, `{"At": "4111"}`} {
		if _, err := typed.Read(Message{Payload: []byte(payload)}); err == nil || strings.Contains(err.Error(), "4111") {
			t.Errorf("%s: %v", payload, err)
		}
	}
}

func TestACallWithinAHandlerNeedsNoTurnOfThePool(t *testing.T) {
	client := NewClient(Driver[int]{Transact: func(_ context.Context, work func(int) error) error { return work(0) }})
	client.source, client.measure = client, func() int { return 2 }
	cause := errors.New("the inner call has run")
	err := client.transact(context.Background(), func(ctx context.Context, _ int) error {
		return client.transact(ctx, func(context.Context, int) error { return cause })
	})
	if err != cause || len(turnsOf) != 0 {
		t.Error(err, turnsOf)
	}
}

func TestAMissingKeyVerifiesNothing(t *testing.T) {
	for _, keys := range [][]string{nil, {""}, {"whsec_"}, {"whpk_AAAA"}} {
		if _, err := VerifyWebhook(nil, nil, keys...); !errors.Is(err, errKeys) {
			t.Errorf("%q: %v", keys, err)
		}
	}
}
