package boomerang

import (
	"context"
	"errors"
	"io"
	"log/slog"
)

// NewLogHandler returns a handler that passes records to next. If a record's context belongs to a
// job, as in slog.InfoContext(ctx, ...), it also appends the record to that job's log as text.
//
// To use the result with [slog.SetDefault], create next yourself: wrapping the built-in default
// handler would deadlock.
func NewLogHandler(next slog.Handler) slog.Handler {
	return logHandler{next, func(w io.Writer) slog.Handler { return slog.NewTextHandler(w, nil) }}
}

type logHandler struct {
	slog.Handler
	// Returns a text handler with this handler's attributes and groups.
	text func(io.Writer) slog.Handler
}

func (h logHandler) Handle(ctx context.Context, record slog.Record) error {
	var err error
	if lease := LeaseFromContext(ctx); lease != nil {
		err = h.text(logWriter{lease, record.Level >= slog.LevelWarn}).Handle(ctx, record)
	}
	return errors.Join(err, h.Handler.Handle(ctx, record))
}

func (h logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return logHandler{
		h.Handler.WithAttrs(attrs),
		func(w io.Writer) slog.Handler { return h.text(w).WithAttrs(attrs) },
	}
}

func (h logHandler) WithGroup(name string) slog.Handler {
	return logHandler{
		h.Handler.WithGroup(name),
		func(w io.Writer) slog.Handler { return h.text(w).WithGroup(name) },
	}
}
