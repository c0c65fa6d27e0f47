package postrider

// One attempt at an event. The page "Receive events" explains the marks.
//
// Invariant: an event is handled if the inbox has its id, and no mark says that it is unfinished.

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
)

// A mark is a row of the inbox with a name of its own, and this id.
const markID = "00000000-0000-0000-0000-000000000000"

// errUnfinished says that another attempt's handler has committed, and may be about to return.
var errUnfinished = errors.New("another handler has this event; try again")

func nameRow(kind, consumer, detail string) string {
	return fmt.Sprintf("postrider:%s:%x", kind, sha256.Sum256([]byte(consumer+"\n"+detail)))
}

// change reports whether the statement has changed its row.
func (tx *Tx) change(ctx context.Context, s statement, args ...any) (bool, error) {
	result, err := tx.runInside(ctx, ErrInboxTransaction, s, args...)
	return result == "true" || result == "1", err
}

// findCursorName gives the first filter the consumer's own row, whose cursor names no filter.
func (tx *Tx) findCursorName(ctx context.Context, consumer, filter string) (string, error) {
	owner := nameRow("filter", consumer, "")
	if isFirst, err := tx.change(ctx, saveCursor, owner, filter, ""); isFirst || err != nil {
		return consumer, err
	}
	if first, err := tx.run(ctx, readCursor, owner); first == filter || err != nil {
		return consumer, err
	}
	return nameRow("cursor", consumer, filter), nil
}

// A move is a reader's step from one cursor to the next. Outside a feed it is nil.
type move struct {
	name, before, after  string
	isOvertaken, isRetry bool
}

func (m *move) lock(ctx context.Context, tx *Tx) (bool, error) {
	if m == nil {
		return true, nil
	}
	// A retry looks first, since under REPEATABLE READ it would lose to a busy reader again.
	if m.isRetry {
		saved, err := tx.run(ctx, readCursor, m.name)
		if m.isOvertaken = saved != m.before; m.isOvertaken || err != nil {
			return false, err
		}
	}
	isLocked, err := tx.change(ctx, saveCursor, m.name, m.before, m.before)
	m.isRetry, m.isOvertaken = true, !isLocked
	return isLocked, err
}

func (m *move) save(ctx context.Context, tx *Tx) (err error) {
	if m != nil {
		_, err = tx.change(ctx, saveCursor, m.name, m.after, m.before)
	}
	return err
}

type mark struct {
	name  string
	added string // The result of addMark.
}

func (m *mark) add(ctx context.Context, tx *Tx) (isNew bool, err error) {
	if tx.database != postgres {
		return tx.FirstTime(ctx, m.name, markID)
	}
	m.added, err = tx.run(ctx, addMark, m.name)
	return err == nil && m.added != "false", err
}

// Under SERIALIZABLE, a search by name takes predicate locks that fail other handlers.
func (m *mark) remove(ctx context.Context, tx *Tx) (bool, error) {
	if !strings.HasPrefix(m.added, "(") {
		return tx.change(ctx, removeMark, m.name)
	}
	setting, err := tx.run(ctx, disableSeqScan)
	if err != nil {
		return false, err
	}
	return tx.change(ctx, removeMarkAt, m.added, m.name, setting)
}

type attempt struct {
	unfinished, own             mark
	hasWaited, hasBegun, isKept bool
}

// claim sets hasBegun if the handler must run. Duplicates wait for this transaction.
func (a *attempt) claim(ctx context.Context, tx *Tx, consumer, id string) error {
	isNew, err := tx.FirstTime(ctx, consumer, id)
	if err != nil {
		return err
	}
	parsed, _ := parseID(id) // FirstTime has checked it.
	a.unfinished.name = nameRow("unfinished", consumer, formatID(parsed))
	a.own.name = nameRow("attempt", consumer, fmt.Sprint(rand.Uint64(), rand.Uint64()))
	isUnmarked, err := a.unfinished.add(ctx, tx)
	if err != nil {
		return err
	}
	if !isUnmarked && !a.hasWaited {
		a.hasWaited = true
		return &Error{ErrInboxLocked, errUnfinished}
	}
	// Writing an old mark anew locks it. A repeated event must leave no mark.
	if !isNew || !isUnmarked {
		isOurs, err := a.unfinished.remove(ctx, tx)
		if isOurs && isUnmarked {
			return nil
		} else if isOurs {
			isOurs, err = a.unfinished.add(ctx, tx)
		}
		if !isOurs {
			a.hasWaited = false
			return cmp.Or(err, refuse(ErrInboxLocked, "%v", errUnfinished))
		}
	}
	_, err = a.own.add(ctx, tx)
	a.hasBegun = err == nil
	return err
}

// finish leaves isKept false after a rollback, or if another attempt has taken the event over.
func (a *attempt) finish(ctx context.Context, tx *Tx) (err error) {
	if !a.isKept {
		if a.isKept, err = a.own.remove(ctx, tx); a.isKept {
			a.isKept, err = a.unfinished.remove(ctx, tx)
		}
	}
	return err
}
