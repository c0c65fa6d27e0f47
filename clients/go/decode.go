package postrider

// Reads the event from what a broker's client or the HTTP feed delivers. The page "Receive events"
// has the mapping. No broker's library is imported.

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"strings"
	"time"
)

// Message is an event as it was saved or received.
type Message struct {
	ID, Key, Topic, Type, ContentType string

	// Headers of a received event have their names in lower case.
	Headers map[string]string
	Payload []byte
	// NotBefore is set by [Tx.Appended], for an event that waits.
	NotBefore time.Time
	// Time is when a received event was appended.
	Time time.Time
}

type texts = map[string]string

// Each pattern matches the names that a broker's message has beside the event's own headers.
var (
	notOwnInKafka      = regexp.MustCompile(`^ce_|^content-type$`)
	notOwnInServiceBus = regexp.MustCompile(`^cloudevents[:_]|^diagnostic-id$`)
	notOwnInRabbitMQ   = regexp.MustCompile(`^cloudevents[:_]`)
	notOwnInSQS        = regexp.MustCompile(`^ce-|^content-type$`)
)

func isTrace(name string) bool { return name == "traceparent" || name == "tracestate" }

// readTexts leaves out other values than texts, such as the counters that brokers add.
func readTexts[V any](headers map[string]V) texts {
	all := texts{}
	for name, value := range headers {
		switch value := any(value).(type) {
		case string:
			all[strings.ToLower(name)] = value
		case []byte:
			all[strings.ToLower(name)] = string(value)
		case []string:
			all[strings.ToLower(name)] = cmp.Or(value...)
		}
	}
	return all
}

// build prefers a header postrider-NAME to known[NAME].
func build(known, all texts, isOwn func(string) bool, payload []byte) (Message, error) {
	own := texts{}
	for name, value := range all {
		if short, ok := strings.CutPrefix(name, "postrider-header-"); ok {
			own[short] = value
		} else if short, ok := strings.CutPrefix(name, "postrider-"); ok {
			known[short] = value
		} else if isOwn(name) {
			own[name] = value
		}
	}
	var copies texts
	err := blame("headers", json.Unmarshal([]byte(cmp.Or(known["headers"], "{}")), &copies))
	maps.Copy(own, readTexts(copies))
	m := Message{
		ID: known["id"], Key: known["key"], Topic: known["topic"], Type: known["type"],
		ContentType: known["content-type"], Headers: own, Payload: payload,
	}
	if err == nil && known["time"] != "" {
		m.Time, err = time.Parse(time.RFC3339, known["time"])
		err = blame("time", err)
	}
	return m, err
}

func readHTTP(id string, all texts, body []byte) (Message, error) {
	for name, value := range all {
		if text, err := url.PathUnescape(value); err == nil && strings.HasPrefix(name, "postrider-") {
			all[name] = text
		}
	}
	return build(texts{"id": id, "content-type": all["content-type"]}, all, isTrace, body)
}

// splitJSON returns an array's elements or an object's members as written. Unlike encoding/json,
// it takes a payload of any depth.
func splitJSON(text []byte) (parts [][]byte, err error) {
	depth, start := 0, 0
	for at := 0; at < len(text); at++ {
		mark := text[at]
		if part := text[start:at]; depth == 1 && (mark == ',' || mark == ']' || mark == '}') && len(part) > 0 {
			parts = append(parts, bytes.TrimSpace(part))
		}
		switch mark {
		case '"':
			for at++; at < len(text) && text[at] != '"'; at++ {
				if text[at] == '\\' {
					at++
				}
			}
		case '[', '{':
			depth++
		case ']', '}':
			depth--
		}
		if depth == 1 && (mark == ',' || mark == '[' || mark == '{') {
			start = at + 1
		}
	}
	if depth != 0 || start == 0 {
		return nil, errors.New("the JSON is incomplete")
	}
	return parts, nil
}

func readCloudEvent(text []byte) (attributes texts, data []byte, err error) {
	members, err := splitJSON(text)
	values := map[string]any{}
	for _, member := range members {
		if raw, isData := bytes.CutPrefix(member, []byte(`"data":`)); isData {
			data = bytes.TrimSpace(raw)
		} else {
			err = cmp.Or(err, json.Unmarshal([]byte("{"+string(member)+"}"), &values))
		}
	}
	if attributes = readTexts(values); data == nil && err == nil {
		data, err = base64.StdEncoding.DecodeString(attributes["data_base64"])
	}
	return attributes, data, err
}

// blame names the part of the message that caused an error, if there is one.
func blame(part string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("cannot read its %s: %w", part, err)
}

func check(m Message, err error) (Message, error) {
	var names []string
	for _, field := range []struct{ name, text string }{{"topic", m.Topic}, {"id", m.ID}, {"key", m.Key}} {
		if field.text == "" {
			err = cmp.Or(err, errors.New("it lacks its "+field.name))
		} else if field.name != "topic" {
			names = append(names, fmt.Sprintf("%s %.255s", field.name, field.text))
		}
	}
	if _, idErr := parseID(m.ID); err == nil && idErr != nil {
		err = errors.New("cannot read its id")
	}
	if err == nil {
		return m, nil
	}
	if names != nil {
		err = fmt.Errorf("%w (%s)", err, strings.Join(names, ", "))
	}
	return Message{}, refuse(ErrMessageInvalid, "the message is not one of Postrider's, or is damaged: %w", err)
}

// unwrap opens the relay's CloudEvent. One that is the application's own payload stays closed.
func unwrap(m Message, err error) (Message, error) {
	if m.ContentType == "application/cloudevents+json" {
		if found, data, err := readCloudEvent(m.Payload); err == nil && found["id"] == m.ID && found["partitionkey"] == m.Key {
			m.ContentType, m.Payload = found["datacontenttype"], data
		}
	}
	return m, err
}

func readFlat(known, all texts, notOwn *regexp.Regexp, body []byte) (Message, error) {
	return unwrap(check(build(known, all, func(name string) bool { return !notOwn.MatchString(name) }, body)))
}

// FromKafka reads a record of Kafka.
func FromKafka[V string | []byte](key []byte, headers map[string]V, value []byte) (Message, error) {
	all := readTexts(headers)
	return readFlat(texts{"key": string(key), "content-type": all["content-type"]}, all, notOwnInKafka, value)
}

// FromServiceBus reads a message of Azure Service Bus. Pass its application properties.
func FromServiceBus(id string, sessionID, subject, contentType *string, properties map[string]any, body []byte) (Message, error) {
	known := texts{"id": id}
	for name, value := range map[string]*string{"key": sessionID, "type": subject, "content-type": contentType} {
		if value != nil {
			known[name] = *value
		}
	}
	return readFlat(known, readTexts(properties), notOwnInServiceBus, body)
}

// FromRabbitMQ reads a message of a queue or stream. Pass its MessageId, Type and ContentType.
func FromRabbitMQ(id, kind, contentType string, headers map[string]any, body []byte) (Message, error) {
	return readFlat(texts{"id": id, "type": kind, "content-type": contentType}, readTexts(headers), notOwnInRabbitMQ, body)
}

// FromNATS reads a message of JetStream.
func FromNATS(headers map[string][]string, data []byte) (Message, error) {
	all := readTexts(headers)
	return unwrap(check(readHTTP(all["nats-msg-id"], all, data)))
}

// FromRedis reads the fields of a stream's entry.
func FromRedis[V any](fields map[string]V) (Message, error) {
	all := texts{}
	for name, value := range readTexts(fields) {
		if !isTrace(name) {
			name = "postrider-" + name
		}
		all[name] = value
	}
	return unwrap(check(build(texts{}, all, isTrace, []byte(all["postrider-payload"]))))
}

// FromSQS reads a message of SQS. Pass the StringValue of each of its attributes.
func FromSQS(attributes map[string]string, body string) (Message, error) {
	all, packed, payload := readTexts(attributes), texts{}, []byte(body)
	err := blame("attributes", json.Unmarshal([]byte(cmp.Or(all["postrider-attributes"], "{}")), &packed))
	maps.Copy(all, readTexts(packed))
	if encoding := all["postrider-body"]; encoding == "empty" {
		payload = nil
	} else if encoding != "" && err == nil {
		payload, err = base64.StdEncoding.DecodeString(body)
		err = blame("body", err)
	}
	if err != nil {
		return check(Message{ID: all["postrider-id"], Key: all["postrider-key"]}, err)
	}
	return readFlat(texts{"content-type": all["content-type"]}, all, notOwnInSQS, payload)
}

// FromFeed reads the JSON text of one event of the HTTP feed.
func FromFeed(event []byte) (Message, error) {
	all, data, err := readCloudEvent(event)
	if err != nil {
		return check(Message{}, blame("content", err))
	}
	known := maps.Clone(all)
	known["id"], known["key"], known["content-type"] = cmp.Or(all["eventid"], all["id"]), all["subject"], all["datacontenttype"]
	return check(build(known, all, isTrace, data))
}
