package postrider

import (
	"context"
	"strconv"
	"strings"
	"time"
)

// FirstTime records the id, and reports whether it is new. Handle the event in the same transaction.
func (tx *Tx) FirstTime(ctx context.Context, consumer, id string) (bool, error) {
	if err := checkConsumer(consumer); err != nil {
		return false, err
	}
	arg, err := tx.bindID(id)
	if err != nil {
		return false, &Error{ErrInboxInvalid, err}
	}
	result, err := tx.runInside(ctx, ErrInboxTransaction, firstTime, consumer, arg)
	if err != nil {
		return false, err
	}
	return strconv.ParseBool(result)
}

// PruneInbox forgets up to 10,000 old ids, and returns their number. Repeat it until that is 0.
func (tx *Tx) PruneInbox(ctx context.Context, consumer string, olderThan time.Duration) (int, error) {
	if err := checkConsumer(consumer); err != nil {
		return 0, err
	}
	if olderThan < 0 {
		return 0, refuse(ErrInboxInvalid, "olderThan must not be negative")
	}
	result, err := tx.run(ctx, pruneInbox, consumer, strconv.FormatInt(int64(olderThan/time.Second), 10))
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(result)
}

func checkConsumer(consumer string) error {
	if consumer == "" || len(consumer) > 255 || strings.ContainsRune(consumer, 0) {
		return refuse(ErrInboxInvalid, "the consumer must have 1 to 255 bytes, and no NUL")
	}
	return nil
}
