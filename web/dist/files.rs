// Written by pack.mjs.
&[
    ("index.html", include_bytes!("index.html.gz")),
]
