// Written by pack.mjs.
&[
    ("assets/index-C97Pb2HA.css", include_bytes!("assets/index-C97Pb2HA.css.gz")),
    ("assets/index-nH4jxYxF.js", include_bytes!("assets/index-nH4jxYxF.js.gz")),
    ("assets/logo-Dav3S5Hh.svg", include_bytes!("assets/logo-Dav3S5Hh.svg.gz")),
    ("index.html", include_bytes!("index.html.gz")),
]
