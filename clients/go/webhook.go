package postrider

import (
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

var errKeys = errors.New("postrider: a key must be whsec_ and base 64, or whpk_ and a public ed25519 key")

const (
	// The standard's library allows the same for shared secrets.
	toleranceSeconds = 300
	// A sink has at most this many keys, and each ed25519 check hashes the whole body.
	maxSignatures = 16
)

// FromWebhook returns the request's event if one of the keys signed it within five minutes.
// A key is a shared secret (whsec_…) or a public ed25519 key (whpk_…).
// Pass the raw body. The signature covers the id, the time and the body, but no other header.
func FromWebhook(header http.Header, body []byte, keys ...string) (Message, error) {
	return unwrap(VerifyWebhook(header, body, keys...))
}

// VerifyWebhook is like [FromWebhook], but a structured CloudEvent stays in the payload.
func VerifyWebhook(header http.Header, body []byte, keys ...string) (Message, error) {
	refusal := errKeys
	for _, key := range keys {
		err := verifySignature(key, header, body)
		if errors.Is(err, errKeys) {
			return Message{}, errKeys
		}
		if err == nil {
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

func verifySignature(key string, header http.Header, body []byte) error {
	if text, isPublic := strings.CutPrefix(key, "whpk_"); isPublic {
		return verifyEd25519(text, header, body)
	}
	verifier, err := standardwebhooks.NewWebhook(key)
	if err != nil || !strings.HasPrefix(key, "whsec_") {
		return errKeys
	}
	return verifier.Verify(body, header)
}

func verifyEd25519(encodedKey string, header http.Header, body []byte) error {
	key, err := base64.StdEncoding.DecodeString(encodedKey)
	if err != nil || len(key) != ed25519.PublicKeySize {
		return errKeys
	}
	id, now := header.Get("webhook-id"), time.Now().Unix()
	sent, err := strconv.ParseInt(header.Get("webhook-timestamp"), 10, 64)
	// A dot in the id would move the border between the signed parts.
	if err != nil || sent < now-toleranceSeconds || sent > now+toleranceSeconds || strings.Contains(id, ".") {
		return errors.New("the request's time or id is invalid")
	}
	signed := fmt.Appendf(nil, "%s.%d.%s", id, sent, body)
	for _, one := range strings.SplitN(header.Get("webhook-signature"), " ", maxSignatures) {
		text, isEd25519 := strings.CutPrefix(one, "v1a,")
		if signature, err := base64.StdEncoding.DecodeString(text); isEd25519 && err == nil && ed25519.Verify(key, signed, signature) {
			return nil
		}
	}
	return errors.New("no ed25519 signature matches")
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
