import { listLink, navigate } from "../../lib/route";
import { t } from "../../texts";

export function SearchBox({ initial }: { initial?: string }) {
  return (
    <form
      role="search"
      className="search-box"
      onSubmit={(event) => {
        event.preventDefault();
        navigate(listLink("search", { q: String(new FormData(event.currentTarget).get("q")).trim() }));
      }}
    >
      <input
        key={initial}
        type="search"
        name="q"
        aria-label={t.search.title}
        placeholder={t.search.placeholder}
        defaultValue={initial}
        autoComplete="off"
        spellCheck={false}
        required
      />
      <button>{t.search.title}</button>
    </form>
  );
}
