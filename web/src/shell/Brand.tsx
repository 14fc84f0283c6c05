import logo from "../logo.svg";
import { t } from "../texts";

export function Brand() {
  return (
    <div className="brand">
      <img src={logo} alt="" width={24} height={24} />
      <span>{t.boomerang}</span>
    </div>
  );
}
