package postrider

import (
	"errors"
	"net/http"
	"net/url"
	"strings"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// Message is an event as it was saved or received.
type Message struct {
	ID, Key, Topic, Type, ContentType string

	Headers map[string]string
	Payload []byte
	// NotBefore is set by [Tx.Appended], for an event that waits.
	NotBefore time.Time
}

var errKeys = errors.New("postrider: pass the sink's signing_keys, which are whsec_ and base 64")

// VerifyWebhook returns the request's event if one of the keys signed it within five minutes.
// Pass the raw body. The signature covers the id, the time and the body, but no other header.
func VerifyWebhook(header http.Header, body []byte, keys ...string) (Message, error) {
	refusal := errKeys
	for _, key := range keys {
		verifier, err := standardwebhooks.NewWebhook(key)
		if err != nil || !strings.HasPrefix(key, "whsec_") {
			return Message{}, errKeys
		}
		if err = verifier.Verify(body, header); err == nil {
			return readMessage(header, body), nil
		}
		refusal = refuse(ErrSignature, "%w; check the key and both clocks", err)
	}
	return Message{}, refusal
}

func readMessage(header http.Header, body []byte) Message {
	decode := func(name string) string {
		if text, err := url.PathUnescape(header.Get(name)); err == nil {
			return text
		}
		return header.Get(name)
	}
	own := map[string]string{}
	for name := range header {
		if short, isOwn := strings.CutPrefix(strings.ToLower(name), "postrider-header-"); isOwn {
			own[short] = decode(name)
		} else if short == "traceparent" || short == "tracestate" {
			own[short] = header.Get(name)
		}
	}
	return Message{
		ID: header.Get("webhook-id"), Key: decode("postrider-key"), Topic: decode("postrider-topic"),
		Type: decode("postrider-type"), ContentType: header.Get("content-type"), Headers: own, Payload: body,
	}
}
