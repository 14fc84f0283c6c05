import { useEffect, useRef } from "react";
import { go, refined, route } from "../lib/route";
import { Values } from "../lib/values";
import { t } from "../texts";
import { Field, Select, TimeField } from "./fields";

export interface Filter {
  name: string;
  label: string;
  options?: string[];
  time?: boolean;
  placeholder?: string;
  /** Shown only when a link has set it. */ rare?: boolean;
}

/** Filters whose only state is the address. A choice applies at once, a text with Enter. */
export function Filters({ filters }: { filters: Filter[] }) {
  const { search } = route.use();
  const ref = useRef<HTMLFormElement>(null);
  const addressOf = (value: (filter: Filter) => string | undefined) =>
    refined(Object.fromEntries(filters.map((filter) => [filter.name, value(filter)])));

  // In place, because new fields would lose the focus.
  useEffect(() => {
    ref.current!.reset();
    for (const select of ref.current!.querySelectorAll("select")) select.value = search[select.name] ?? "";
  }, [search]);

  function apply() {
    const values = new Values(new FormData(ref.current!));
    go(addressOf(({ name, time }) => (time ? values.instant(name) : values.text(name))));
  }

  return (
    <form
      ref={ref}
      role="search"
      className="filters"
      onChange={(event) => event.target instanceof HTMLSelectElement && apply()}
      onSubmit={(event) => {
        event.preventDefault();
        apply();
      }}
    >
      {filters.map(({ name, label, options, time, placeholder, rare }) => {
        const field = { name, label, initial: search[name] };
        if (rare && !field.initial) return null;
        if (options) return <Select key={name} {...field} options={["", ...options]} />;
        return time ? <TimeField key={name} {...field} /> : <Field key={name} {...field} placeholder={placeholder} />;
      })}
      <button>{t.filter}</button>
      {filters.some(({ name }) => search[name]) && <a href={addressOf(() => undefined)}>{t.clear}</a>}
    </form>
  );
}
