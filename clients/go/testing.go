package postrider

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"time"
)

// Appended lists this transaction's events, for tests. On SQLite it lists the whole outbox.
func (tx *Tx) Appended(ctx context.Context) ([]Message, error) { return tx.list(ctx, appended) }

// Committed lists the whole outbox, whoever has committed it, for tests. Not on SQL Server.
func (tx *Tx) Committed(ctx context.Context) ([]Message, error) {
	if committed[tx.database] == "" {
		return nil, errors.New("postrider: Committed does not work on SQL Server; call Appended before the commit")
	}
	return tx.list(ctx, committed)
}

func (tx *Tx) list(ctx context.Context, s statement) ([]Message, error) {
	result, err := tx.run(ctx, s)
	if err != nil {
		return nil, err
	}
	var rows []struct {
		row
		NotBefore time.Time `json:"not_before"`
		Hex       string    `json:"hex"`
	}
	if err := json.Unmarshal([]byte(result), &rows); err != nil {
		return nil, err
	}
	messages := make([]Message, len(rows))
	for i, r := range rows {
		payload, err := hex.DecodeString(r.Hex)
		if err != nil {
			return nil, err
		}
		messages[i] = Message{r.ID, r.Key, r.Topic, r.Type, r.ContentType, r.Headers, payload, r.NotBefore, time.Time{}}
	}
	return messages, nil
}

// Reset deletes all events and the inbox, for tests. The database needs "test" in its name.
func (tx *Tx) Reset(ctx context.Context) error {
	_, err := tx.run(ctx, reset)
	return err
}
