package postrider

// Limits how many transactions the inboxes hold on one pool or connection.
//
// Handlers that held every connection of a pool would wait forever as soon as they read through it.

import (
	"context"
	"reflect"
	"sync"
)

// turns is what all inboxes on a pool or connection share, as long as one of them uses it.
type turns struct {
	taken chan struct{}
	users int
}

var (
	turnsLock sync.Mutex
	turnsOf   = map[any]*turns{}
)

// heldKey finds in a handler's context a channel that closes when its turn ends.
type heldKey struct{ source any }

func isHeld(ctx context.Context, source any) bool {
	ended, isFound := ctx.Value(heldKey{source}).(chan struct{})
	select {
	case <-ended:
		return false
	default:
		return isFound
	}
}

// takeTurn waits until fewer than limit calls work on the source.
func takeTurn(ctx context.Context, source any, limit int, work func(context.Context) error) error {
	turnsLock.Lock()
	own := turnsOf[source]
	if own == nil {
		own = &turns{taken: make(chan struct{}, limit)}
		turnsOf[source] = own
	}
	own.users++
	turnsLock.Unlock()
	defer func() {
		turnsLock.Lock()
		defer turnsLock.Unlock()
		if own.users--; own.users == 0 {
			delete(turnsOf, source)
		}
	}()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case own.taken <- struct{}{}:
	}
	ended := make(chan struct{})
	defer func() { close(ended); <-own.taken }()
	return work(context.WithValue(ctx, heldKey{source}, ended))
}

// measurePgxPool returns pool.Stat().MaxConns() without importing pgx, or 0 for another type.
func measurePgxPool(pool any) int {
	value := reflect.ValueOf(pool)
	if !value.IsValid() || !value.Comparable() {
		return 0
	}
	if stat := value.MethodByName("Stat"); stat.IsValid() && stat.Type().NumIn() == 0 && stat.Type().NumOut() == 1 {
		if counts, isPool := stat.Call(nil)[0].Interface().(interface{ MaxConns() int32 }); isPool {
			return int(counts.MaxConns())
		}
	}
	return 0
}
