import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { useRights } from "../api/session";
import { go } from "../lib/route";
import { useDebounced } from "../lib/useDebounced";
import { t } from "../texts";
import { closeDialog, Dialog, openDialog } from "../ui/Dialog";
import { type Hit, localHits, remoteHits } from "./hits";

function choose(hit: Hit) {
  if ("dialog" in hit) return openDialog(hit.dialog);
  closeDialog();
  go(hit.href);
}

const reveal = (option: HTMLElement | null) => void option?.scrollIntoView({ block: "nearest" });

/** Ctrl-K. */
export function Palette() {
  const may = useRights();
  const [text, setText] = useState("");
  const [selected, setSelected] = useState(0);
  const settled = useDebounced(text);
  const searches = may.see && text !== "";
  const { data } = useQuery({
    queryKey: ["find", text],
    queryFn: ({ signal }) => remoteHits(text, signal),
    enabled: searches && settled === text,
    gcTime: 0,
  });
  const hits = [...localHits(text, may), ...(data ?? [])];
  const busy = searches && !data;

  return (
    <Dialog title={t.shell.findAnything} className="palette">
      <input
        role="combobox"
        aria-label={t.shell.findAnything}
        aria-expanded
        aria-controls="hits"
        aria-activedescendant={hits[selected] && `hit-${selected}`}
        placeholder={t.shell.findHint}
        spellCheck={false}
        onChange={({ target }) => {
          setText(target.value.trim());
          setSelected(0);
        }}
        onKeyDown={(event) => {
          const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
          if (step === undefined || !hits[selected]) return;
          event.preventDefault();
          if (step) setSelected((selected + step + hits.length) % hits.length);
          else choose(hits[selected]);
        }}
      />
      <ul id="hits" role="listbox" aria-label={t.shell.results} aria-busy={busy}>
        {hits.map((hit, at) => (
          <li
            key={at}
            id={`hit-${at}`}
            role="option"
            aria-selected={at === selected}
            ref={at === selected ? reveal : undefined}
            onPointerMove={() => setSelected(at)}
            onClick={() => choose(hit)}
          >
            {hit.title} <small>{hit.kind}</small>
          </li>
        ))}
      </ul>
      <small role="status">{busy ? t.shell.searching : hits.length === 0 && t.nothingMatches}</small>
    </Dialog>
  );
}
