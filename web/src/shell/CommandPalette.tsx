import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { usePermissions } from "../api/session";
import { navigate } from "../lib/route";
import { useDebounced } from "../lib/useDebounced";
import { IncompleteNotice } from "../pages/search/results";
import { t } from "../texts";
import { Badge } from "../ui/Badge";
import { closeDialog, Dialog, openDialog } from "../ui/Dialog";
import { type SearchResult, searchLocal, searchRemote } from "./search";

function openResult(result: SearchResult) {
  if ("dialog" in result) return openDialog(result.dialog);
  closeDialog();
  navigate(result.href);
}

const scrollToOption = (option: HTMLElement | null) => void option?.scrollIntoView({ block: "nearest" });

/** The search dialog that Ctrl-K opens. */
export function CommandPalette() {
  const can = usePermissions();
  const [text, setText] = useState("");
  const [selected, setSelected] = useState(0);
  const debouncedText = useDebounced(text);
  const shouldSearch = can.view && text !== "";
  const { data } = useQuery({
    queryKey: ["find", text],
    queryFn: ({ signal }) => searchRemote(text, signal),
    enabled: shouldSearch && debouncedText === text,
    gcTime: 0,
  });
  const results = [...searchLocal(text, can), ...(data?.results ?? [])];
  const busy = shouldSearch && !data;

  return (
    <Dialog title={t.shell.findAnything} className="palette">
      <input
        role="combobox"
        aria-label={t.shell.findAnything}
        aria-expanded
        aria-controls="search-results"
        aria-activedescendant={results[selected] && `search-result-${selected}`}
        placeholder={t.shell.findHint}
        spellCheck={false}
        onChange={({ target }) => {
          setText(target.value.trim());
          setSelected(0);
        }}
        onKeyDown={(event) => {
          const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
          if (step === undefined || !results[selected]) return;
          event.preventDefault();
          if (step) setSelected((selected + step + results.length) % results.length);
          else openResult(results[selected]);
        }}
      />
      <IncompleteNotice gaps={data?.gaps ?? []} />
      <ul id="search-results" role="listbox" aria-label={t.shell.results} aria-busy={busy}>
        {results.map((result, index) => (
          <li
            key={index}
            id={`search-result-${index}`}
            role="option"
            aria-selected={index === selected}
            ref={index === selected ? scrollToOption : undefined}
            onPointerMove={() => setSelected(index)}
            onClick={() => openResult(result)}
          >
            <span>
              {result.title} <small>{result.detail}</small>
            </span>{" "}
            {result.state && <Badge state={result.state} />} <small>{result.kind}</small>
          </li>
        ))}
      </ul>
      <small role="status">{busy ? t.shell.searching : results.length === 0 && t.noMatches}</small>
    </Dialog>
  );
}
