import { Fragment, type ReactNode, useEffect } from "react";
import { pretty } from "../lib/format";
import { t } from "../texts";
import { Badge } from "./Badge";

interface Props {
  title: string;
  state?: string;
  actions?: ReactNode;
  children: ReactNode;
}

export function Page({ title, state, actions, children }: Props) {
  useEffect(() => {
    document.title = `${title} · ${t.boomerang}`;
  }, [title]);
  return (
    <>
      <div className="heading">
        <h1>{title}</h1>
        {state && <Badge state={state} />}
        <div className="actions">{actions}</div>
      </div>
      {children}
    </>
  );
}

export function Card({ title, state, actions, children }: Props) {
  return (
    <section className="card">
      <div className="heading">
        <h2>{title}</h2>
        {state && <Badge state={state} />}
        <div className="actions">{actions}</div>
      </div>
      {children}
    </section>
  );
}

/** A list of names and values. Items without a value are omitted. */
export function DetailList({ items }: { items: [string, ReactNode][] }) {
  return (
    <dl>
      {items
        .filter(([, value]) => value || value === 0)
        .map(([name, value]) => (
          <Fragment key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </Fragment>
        ))}
    </dl>
  );
}

export function Code({ value }: { value: unknown }) {
  return <pre tabIndex={0}>{pretty(value)}</pre>;
}

/** Long text, such as a stack trace, that the user can show and hide. */
export function Collapsible({ title, text, open }: { title: string; text: string; open?: boolean }) {
  return (
    <details open={open}>
      <summary>{title}</summary>
      <Code value={text} />
    </details>
  );
}

/** Placeholder for an empty list, optionally with a command that creates the first item. */
export function EmptyState({ text, command }: { text: string; command?: string }) {
  return (
    <div className="empty">
      <p>{text}</p>
      {command && <code>{command}</code>}
    </div>
  );
}
