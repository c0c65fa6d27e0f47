package postrider

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf16"
	"unicode/utf8"
)

const (
	timeLayout      = "2006-01-02T15:04:05.000Z"
	maxPayloadBytes = 1 << 24
)

// Event is an event to append. Events of one key are delivered in order.
type Event struct {
	Key, Topic, Type string
	// Payload is sent unchanged if it is a []byte. Anything else goes through json.Marshal.
	Payload any
	// ContentType is by default application/json, or application/octet-stream for a []byte.
	ContentType string
	Headers     map[string]string
	// ID is a UUID. Set it if a retry could append the event twice.
	ID string
	// NotBefore, unless it is zero, makes the event wait in the database. See [Tx.Cancel].
	NotBefore time.Time
}

// row is an event as the database takes it. The database checks the limits.
type row struct {
	ID          string            `json:"id,omitempty"`
	Key         string            `json:"key"`
	Topic       string            `json:"topic"`
	Type        string            `json:"type"`
	ContentType string            `json:"content_type"`
	Headers     map[string]string `json:"headers,omitempty"`
	NotBefore   string            `json:"not_before,omitempty"`
	Base64      string            `json:"base64"`
	*span
}

// span locates an id and its payload in a blob, because SQLite cannot decode base 64.
type span struct {
	At     int `json:"at"`
	Length int `json:"length"`
}

// Append appends an event, and returns its id. It is delivered only if the transaction commits.
func (tx *Tx) Append(ctx context.Context, event Event) (string, error) {
	ids, err := tx.AppendAll(ctx, []Event{event})
	if err != nil {
		return "", err
	}
	return ids[0], nil
}

// AppendAll appends up to 100,000 events in one statement, and returns their ids in order.
func (tx *Tx) AppendAll(ctx context.Context, events []Event) ([]string, error) {
	ids := []string{}
	if len(events) == 0 {
		return ids, nil
	}
	var trace map[string]string
	if tx.trace != nil {
		trace = map[string]string{}
		tx.trace(ctx, trace)
	}
	rows := make([]row, len(events))
	var blob []byte
	for i, event := range events {
		r, payload, err := encode(event, trace, tx.encoder)
		if err != nil {
			return nil, refuse(ErrInvalid, "events[%d]: %w", i, err)
		}
		if tx.database == sqlite {
			id, err := chooseID(event.ID)
			if err != nil {
				return nil, refuse(ErrInvalid, "events[%d]: %w", i, err)
			}
			r.span = &span{len(blob), len(payload)}
			blob = append(append(blob, id...), payload...)
			ids = append(ids, formatID(id))
		} else {
			r.Base64 = base64.StdEncoding.EncodeToString(payload)
		}
		rows[i] = r
	}
	text, err := json.Marshal(rows)
	if err != nil {
		return nil, err
	}
	if tx.database == mysql {
		text = toASCII(text)
	}
	mark := ""
	if tx.database == postgres && len(rows) == 1 && isUsual(rows[0], text) {
		mark = "\t\r\t"
	}
	args := []any{mark + string(text), "fail"}
	if tx.ignoreDuplicates {
		args[1] = "ignore"
	}
	if tx.database == sqlite {
		args = append(args, blob)
	}
	result, err := tx.runInside(ctx, ErrTransaction, appendMany, args...)
	if err != nil {
		return nil, err
	}
	if tx.database != sqlite {
		ids = strings.Split(result, ",")
	}
	return ids, nil
}

// Cancel removes an event that waits for its time. It reports false if none with this id still waits.
func (tx *Tx) Cancel(ctx context.Context, id string) (bool, error) {
	arg, err := tx.bindID(id)
	if err != nil {
		return false, &Error{ErrInvalid, err}
	}
	result, err := tx.runInside(ctx, ErrTransaction, cancel, arg)
	if err != nil {
		return false, err
	}
	return strconv.ParseBool(result)
}

// isUsual reports whether PostgreSQL cannot refuse the event, and so need not parse its JSON.
func isUsual(r row, text []byte) bool {
	for name, value := range r.Headers {
		if name != "traceparent" && name != "tracestate" || !isPlain(value) {
			return false
		}
	}
	return r.ID == "" && r.NotBefore == "" &&
		isPlain(r.Key) && isPlain(r.Topic) && isPlain(r.Type) && isPlain(r.ContentType) &&
		len(text) <= maxPayloadBytes && bytes.IndexByte(text, '\\') < 0
}

// isPlain reports whether a text has 1 to 255 printable ASCII characters.
func isPlain(text string) bool {
	return text != "" && len(text) <= 255 &&
		!strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' })
}

// toASCII escapes JSON, so that it survives a connection in latin1 or utf8mb3.
func toASCII(text []byte) []byte {
	escaped := make([]byte, 0, len(text))
	for _, r := range string(text) {
		if r < utf8.RuneSelf {
			escaped = append(escaped, byte(r))
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			escaped = fmt.Appendf(escaped, `\u%04x`, unit)
		}
	}
	return escaped
}

func encode(e Event, trace map[string]string, encoder func(any) ([]byte, error)) (r row, payload []byte, err error) {
	// json.Marshal would replace invalid bytes, and two keys could become one.
	isText := utf8.ValidString(e.Key) && utf8.ValidString(e.Topic) &&
		utf8.ValidString(e.Type) && utf8.ValidString(e.ContentType)
	trace = maps.Clone(trace)
	for name, value := range e.Headers {
		isText = isText && utf8.ValidString(value)
		delete(trace, strings.ToLower(name))
		if strings.EqualFold(name, "traceparent") {
			clear(trace)
		}
	}
	if !isText {
		return r, nil, errors.New("only the payload may contain bytes that are not UTF-8")
	}
	r = row{ID: e.ID, Key: e.Key, Topic: e.Topic, Type: e.Type, Headers: e.Headers}
	if !e.NotBefore.IsZero() {
		// Rounded up, so that no event is early.
		r.NotBefore = e.NotBefore.Add(time.Millisecond - 1).UTC().Format(timeLayout)
	}
	if len(trace) > 0 {
		maps.Copy(trace, e.Headers)
		r.Headers = trace
	}
	if payload, isBytes := e.Payload.([]byte); isBytes {
		r.ContentType = cmp.Or(e.ContentType, "application/octet-stream")
		return r, payload, nil
	}
	r.ContentType = cmp.Or(e.ContentType, "application/json")
	if encoder == nil {
		encoder = marshal
	}
	payload, err = encoder(e.Payload)
	return r, payload, err
}

// marshal refuses a struct of which json.Marshal would write nothing, such as an error.
func marshal(payload any) ([]byte, error) {
	text, err := json.Marshal(payload)
	if _, hasOwn := payload.(json.Marshaler); hasOwn || string(text) != "{}" {
		return text, err
	}
	if value := reflect.Indirect(reflect.ValueOf(payload)); value.Kind() == reflect.Struct && !value.IsZero() &&
		!slices.ContainsFunc(reflect.VisibleFields(value.Type()), reflect.StructField.IsExported) {
		return nil, fmt.Errorf("%T has no exported field, so its JSON would be {}", payload)
	}
	return text, nil
}

// chooseID returns the given id, or a random one of version 4.
func chooseID(given string) ([]byte, error) {
	if given != "" {
		return parseID(given)
	}
	id := make([]byte, 16)
	_, err := rand.Read(id)
	id[6], id[8] = id[6]&0x0f|0x40, id[8]&0x3f|0x80
	return id, err
}

// bindID returns an id in the form that the database takes.
func (tx *Tx) bindID(text string) (any, error) {
	id, err := parseID(text)
	if err != nil || tx.database == sqlite {
		return id, err
	}
	return formatID(id), nil
}

func parseID(text string) ([]byte, error) {
	id, err := hex.DecodeString(strings.ReplaceAll(text, "-", ""))
	if err != nil || len(id) != 16 {
		return nil, errors.New("the id must be a UUID")
	}
	return id, nil
}

func formatID(id []byte) string {
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}
