package postrider

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

var errKeys = errors.New("postrider: pass the sink's signing_keys, which are whsec_ and base 64")

// FromWebhook returns the request's event if one of the keys signed it within five minutes.
// Pass the raw body. The signature covers the id, the time and the body, but no other header.
func FromWebhook(header http.Header, body []byte, keys ...string) (Message, error) {
	return unwrap(VerifyWebhook(header, body, keys...))
}

// VerifyWebhook is like [FromWebhook], but a structured CloudEvent stays in the payload.
func VerifyWebhook(header http.Header, body []byte, keys ...string) (Message, error) {
	refusal := errKeys
	for _, key := range keys {
		verifier, err := standardwebhooks.NewWebhook(key)
		if err != nil || !strings.HasPrefix(key, "whsec_") {
			return Message{}, errKeys
		}
		if err = verifier.Verify(body, header); err == nil {
			m, err := readHTTP(header.Get("webhook-id"), readTexts(header), body)
			if err != nil {
				return check(m, err)
			}
			return m, nil
		}
		refusal = refuse(ErrSignature, "%w; check the key and both clocks", err)
	}
	return Message{}, refusal
}

// SignWebhook returns the header and the body with which the relay would send the event, for tests.
func SignWebhook(key string, event Event) (http.Header, []byte, error) {
	r, body, encodeErr := encode(event, nil, nil)
	id, idErr := chooseID(event.ID)
	signer, keyErr := standardwebhooks.NewWebhook(key)
	if err := errors.Join(encodeErr, idErr, keyErr); err != nil {
		return nil, nil, err
	}
	now, header := time.Now(), http.Header{}
	copies, _ := json.Marshal(r.Headers)
	fields := texts{"key": r.Key, "topic": r.Topic, "type": r.Type, "headers": string(copies)}
	fields["time"] = now.UTC().Format(timeLayout)
	for name, value := range r.Headers {
		fields["header-"+name] = value
	}
	for name, value := range fields {
		header.Set("postrider-"+name, url.PathEscape(value))
	}
	signature, err := signer.Sign(formatID(id), now, body)
	header.Set("content-type", r.ContentType)
	header.Set("webhook-id", formatID(id))
	header.Set("webhook-timestamp", strconv.FormatInt(now.Unix(), 10))
	header.Set("webhook-signature", signature)
	return header, body, err
}
