package postrider

// Requests to the HTTP feed. It uses HTTP Feeds, whose one cursor covers all partitions.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A Feed is where [Inbox.ReadFeed] reads.
type Feed struct {
	// URL is like https://orders.example/feed, and may have filters in its query.
	URL, Token string
	// RestartWhenGone starts at the oldest event, instead of failing with [ErrReaderGone].
	RestartWhenGone bool
	// Client is by default http.DefaultClient.
	Client *http.Client
}

// A step is a cursor, and the event that comes with it.
type step struct {
	cursor string
	event  *Message
}

type feedReader struct {
	Feed
	// pause comes before the next request, and least is what the last answer asked for.
	pause, least time.Duration

	filter, ackURL, acknowledged string
	mustAcknowledge              bool
}

func (f Feed) open() (*feedReader, error) {
	address, err := url.Parse(f.URL)
	if err != nil || address.Host == "" || !strings.HasPrefix(address.Scheme, "http") {
		return nil, errors.New("postrider: the feed's URL must be like https://orders.example/feed")
	}
	query := address.RawQuery
	filters := slices.DeleteFunc(strings.Split(query, "&"), func(one string) bool {
		return one == "" || strings.HasPrefix(one, "pagesizehint=") || strings.HasPrefix(one, "timeout=")
	})
	slices.Sort(filters)
	address.RawQuery, address.Fragment, address.ForceQuery = "", "", false
	f.URL = address.JoinPath("cloudevents").String() + "?" + strings.TrimPrefix(query+"&timeout=15000&lastEventId=", "&")
	return &feedReader{Feed: f, filter: "?" + strings.Join(filters, "&"), ackURL: address.JoinPath("ack").String() + "?cursor="}, nil
}

func sleep(ctx context.Context, pause time.Duration) error {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err()
}

// fetch returns no step after a failure that a retry can cure. The cursor is committed.
func (r *feedReader) fetch(ctx context.Context, cursor string) ([]step, error) {
	if err := sleep(ctx, r.pause); err != nil {
		return nil, err
	}
	r.acknowledge(ctx, cursor)
	r.least = 0
	steps, err := r.request(ctx, cursor)
	var refusal *Error
	switch {
	case ctx.Err() != nil || errors.As(err, &refusal):
		return nil, cmp.Or(ctx.Err(), err)
	case err != nil:
		r.pause = max(r.least, 250*time.Millisecond, min(2*r.pause, 30*time.Second))
		slog.WarnContext(ctx, "postrider: cannot read the feed", "retry_in", r.pause, "error", err)
		return nil, nil
	case len(steps) == 0: // A proxy may answer at once instead of waiting for an event.
		r.pause = 100 * time.Millisecond
	default:
		r.pause = 0
	}
	return steps, nil
}

func (r *feedReader) send(ctx context.Context, method, address, cursor string) (*http.Response, []byte, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, address+url.QueryEscape(cursor), nil)
	if err != nil {
		return nil, nil, err
	}
	if token := strings.TrimSpace(r.Token); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err := cmp.Or(r.Client, http.DefaultClient).Do(request)
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	return response, body, err
}

// acknowledge returns no error, because a failure only delays retention.
func (r *feedReader) acknowledge(ctx context.Context, cursor string) {
	if !r.mustAcknowledge || cursor == "" || cursor == r.acknowledged {
		return
	}
	response, _, err := r.send(ctx, "POST", r.ackURL, cursor)
	if err == nil && response.StatusCode < 300 {
		r.acknowledged = cursor
		return
	} else if err == nil {
		err = errors.New(response.Status)
	}
	slog.WarnContext(ctx, "postrider: cannot acknowledge the feed's cursor", "error", err)
}

func (r *feedReader) request(ctx context.Context, cursor string) ([]step, error) {
	response, body, err := r.send(ctx, "GET", r.URL, cursor)
	if err != nil {
		return nil, err
	}
	if response.StatusCode == http.StatusOK {
		r.mustAcknowledge = response.Header.Get("Postrider-Keep-Cursor") != ""
		return readSteps(body, cursor, response.Header.Get("Postrider-Cursor"))
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	r.least = time.Duration(min(seconds, 3600)) * time.Second
	var problem struct{ Code, Cursor string }
	err = fmt.Errorf("the feed answered %d: %.500s", response.StatusCode, strings.TrimSpace(string(body)))
	switch status := response.StatusCode; {
	case json.Unmarshal(body, &problem) == nil && problem.Code == "no_match_yet":
		return []step{{cursor: problem.Cursor}}, nil
	case status == 408 || status == 425 || status == 429 || status >= 500:
		return nil, err
	case status != 410:
		return nil, &Error{ErrReaderRefused, err}
	case !r.RestartWhenGone:
		return nil, &Error{ErrReaderGone, err}
	}
	slog.WarnContext(ctx, "postrider: the feed has lost the saved cursor; reading it from its oldest event")
	return []step{{}}, nil
}

func readSteps(body []byte, cursor, last string) (steps []step, err error) {
	events, err := splitJSON(body)
	if err != nil {
		return nil, err
	}
	for _, text := range events {
		event, err := FromFeed(text)
		if err != nil {
			return nil, err
		}
		attributes, _, _ := readCloudEvent(text)
		cursor = attributes["id"]
		steps = append(steps, step{cursor, &event})
	}
	if last != "" && last != cursor {
		steps = append(steps, step{cursor: last})
	}
	return steps, nil
}
