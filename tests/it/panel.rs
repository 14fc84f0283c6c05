//! The panel as the program `boomerang` has it built in. What it does in a browser is tested in `web`.

use crate::common::http_get;
use crate::common::node::NodeProcess;

#[test]
fn dev_serves_the_panel_and_prints_its_link_unless_it_is_off() {
    let cases: [(&[&str], bool); 2] = [(&[], true), (&["--panel", "off"], false)];
    for (flags, is_on) in cases {
        let mut node = NodeProcess::start_dev_with(flags);
        let (status, page) = http_get(node.started.http, "/");
        let is_served = status == 200 && page.contains("<title>Boomerang</title>");
        assert_eq!(is_served, is_on, "with {flags:?}, / is answered with {status}: {page}");
        // The link follows the start line: only after the node's end is it sure that none comes.
        assert_eq!(node.terminate(), Some(0), "with {flags:?}, it does not stop in order");
        let (log, link) = (node.log(), format!("The panel is at http://{}/\n", node.started.http));
        assert_eq!(log.contains(&link), is_on, "with {flags:?}, it has printed:\n{log}");
    }
}
