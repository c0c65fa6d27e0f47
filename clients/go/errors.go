package postrider

import (
	"fmt"
	"regexp"
	"strings"
)

// A Code names a refusal. Test for it with errors.Is; `postrider explain CODE` gives the remedy.
type Code string

// The codes. Other errors, such as deadlocks, are returned as the driver made them.
const (
	ErrInvalid          Code = "append.invalid"
	ErrDuplicate        Code = "append.duplicate"
	ErrLocked           Code = "append.locked"
	ErrTransaction      Code = "append.transaction"
	ErrInboxInvalid     Code = "inbox.invalid"
	ErrInboxLocked      Code = "inbox.locked"
	ErrInboxTransaction Code = "inbox.transaction"
	ErrMessageInvalid   Code = "message.invalid"
	ErrReaderGone       Code = "reader.gone"
	ErrReaderRefused    Code = "reader.refused"
	ErrResetRefused     Code = "reset.refused"
	ErrSignature        Code = "webhook.signature"
)

func (c Code) Error() string { return string(c) }

// Error is a refusal with its cause, which may be the driver's error.
type Error struct {
	Code Code
	Err  error
}

func (e *Error) Error() string {
	tag := " [" + string(e.Code) + "]"
	return "postrider: " + strings.Replace(e.Err.Error(), tag, "", 1) + tag
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// Is reports whether the target is this error's code.
func (e *Error) Is(target error) bool { return target == e.Code }

func refuse(code Code, format string, args ...any) error {
	return &Error{code, fmt.Errorf(format, args...)}
}

var codePattern = regexp.MustCompile(`\[((?:append|inbox|reset)\.[a-z-]+)\]`)

func translate(err error) error {
	if found := codePattern.FindStringSubmatch(err.Error()); found != nil {
		return &Error{Code(found[1]), err}
	}
	return err
}
