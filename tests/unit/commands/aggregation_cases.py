"""Queries with the RESP2 replies that Redis Stack 7.4 gives (tests/differential/test_aggregation.py).

A reply is written as its words, with brackets around arrays. The total of FT.AGGREGATE is left out, because Redis
counts only the rows that it has happened to read.
"""

from __future__ import annotations

SETUP = [
    (
        "FT.CREATE h PREFIX 1 h: PAYLOAD_FIELD pl SCHEMA t TEXT n NUMERIC c TAG s TEXT SORTABLE m NUMERIC SORTABLE "
        "u TAG SORTABLE raw AS al TEXT"
    ),
    "HSET h:1 t Hello n 1.0 c A,b s Bob m 1.50 u Up raw R pl PAY",
    "HSET h:2 t hello n 2.5 c a s alice m 3 u up",
    "HSET h:3 t bye n 10 c a",
    "HSET h:4 t Zed",
    "FT.CREATE j ON JSON PREFIX 1 j: SCHEMA $.t AS t TEXT $.n AS n NUMERIC $.c[*] AS c TAG $.m AS m NUMERIC SORTABLE",
    """JSON.SET j:1 $ '{"t":"Hi","n":1.0,"c":["X","y"],"m":1.23456789012345,"b":true,"z":null}'""",
    "FT.CREATE b PREFIX 1 b: SCHEMA n NUMERIC SORTABLE v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2",
    """EVAL "for i = 11, 24 do redis.call('HSET', 'b:' .. i, 'n', i - 10, 'v', struct.pack('<f', 30 - i)) end" 0""",
]
DOCUMENT = '{"t":"Hi","n":1.0,"c":["X","y"],"m":1.23456789012345,"b":true,"z":null}'
KNN = "'*=>[KNN 2 @v $v AS d]' PARAMS 2 v 0000 DIALECT 2"

AGGREGATIONS = {
    "h *": "[] [] [] []",
    "h * LOAD 7 @n s @m @al @__key AS k LIMIT 0 1": "[n 1 s Bob m 1.5 al R k h:1]",
    "h * LOAD * LIMIT 0 1": "[t Hello n 1.0 c A,b s Bob m 1.50 u Up raw R]",
    "h * APPLY @s AS k APPLY @m*2 LIMIT 0 1": "[s bob k bob m 1.5 @m*2 3]",
    "h * APPLY 1 AS t LOAD 1 t LIMIT 0 1": "[t 1]",
    "h * FILTER exists(@m)": "[m 1.5] [m 3]",
    "h * SORTBY 1 @n": "[n 1] [n 2.5] [n 10] []",
    "h * SORTBY 2 @n DESC": "[n 10] [n 2.5] [n 1] []",
    "h * SORTBY 1 @t MAX 2 LIMIT 1 3": "[t Zed] [t bye] [t hello]",
    "h @n:[1,10] SORTBY 4 @c DESC @n DESC": "[c a n 10] [c a n 2.5] [c A,b n 1]",
    "h * LIMIT 0 0": "",
    "h nothing GROUPBY 0 REDUCE COUNT 0": "",
    "h * GROUPBY 1 @u REDUCE COUNT 0 SORTBY 1 @u": "[u nil __generated_aliascount 2] [u up __generated_aliascount 2]",
    "h * GROUPBY 1 @c REDUCE COUNT 0 AS k FILTER @k>1": "[c a k 2]",
    "h @c:{b} LOAD 1 c APPLY split(@c) AS p GROUPBY 1 @p REDUCE TOLIST 1 @p AS l SORTBY 1 @p": (
        "[p A l [[A b]]] [p b l [[A b]]]"
    ),
    "h @n:[1,10] GROUPBY 0 REDUCE SUM 1 n AS a REDUCE AVG 1 @n AS b REDUCE MIN 1 @n AS c REDUCE MAX 1 @n AS d "
    "REDUCE STDDEV 1 @n AS e REDUCE COUNT_DISTINCT 1 @c AS f REDUCE FIRST_VALUE 4 @t BY @n DESC AS g "
    "REDUCE FIRST_VALUE 1 @t AS h REDUCE QUANTILE 2 @n 0.34 REDUCE QUANTILE 2 @n 0.67 AS i": (
        "[a 13.5 b 4.5 c 1 d 10 e 4.8218253805 f 2 g bye h Hello __generated_aliasquantilen,0.34 2.5 i 10]"
    ),
    "h zed GROUPBY 0 REDUCE TOLIST 1 @n AS b REDUCE FIRST_VALUE 1 @n AS c "
    "REDUCE RANDOM_SAMPLE 2 @t 5 AS d": "[b [] c nil d [Zed]]",
    "b * SORTBY 1 @n GROUPBY 0 REDUCE COUNT 0 AS k": "[k 10]",
    "b * SORTBY 1 @n FILTER @n>2 LIMIT 0 4": "[n 3] [n 4]",
    "b * LIMIT 0 2 FILTER @n>2 SORTBY 2 @n DESC": "[n 14] [n 13]",
    f"b {KNN} LOAD 1 n": "[d 36 n 14] [d 49 n 13]",
    "j * LOAD 6 n c m $.b $.z $.c": '[n 1 c X m 1.23456789012 $.b 1 $.z nil $.c ["X","y"]]',
    "j * LOAD 2 n c APPLY @n+1 AS k DIALECT 3": '[n [1.0] c ["X","y"] k 2]',
    "j * LOAD * SORTBY 1 @t": f"[t Hi $ {DOCUMENT}]",
}
SEARCHES = {
    "h @c:{b} RETURN 6 t n m al __key pl": "1 h:1 [t Hello n 1 m 1.5 al R __key h:1]",
    "h * SORTBY al LIMIT 0 1 WITHSORTKEYS WITHPAYLOADS": "4 h:1 PAY $R [al R t Hello n 1.0 c A,b s Bob m 1.50 u Up raw R]",
    "h * SORTBY m WITHSORTKEYS RETURN 2 t m LIMIT 0 1": "4 h:1 #1.5 [m 1.5 t Hello]",
    "h * SORTBY s DESC WITHSORTKEYS RETURN 1 n LIMIT 0 1": "4 h:1 $bob [n 1]",
    "j * SORTBY n": f"1 j:1 [n 1 $ {DOCUMENT}]",
    "j * DIALECT 3": f"1 j:1 [$ [{DOCUMENT}]]",
    "j * RETURN 6 t c m $.z $.c $.no DIALECT 3": '1 j:1 [t ["Hi"] c ["X","y"] m 1.23456789012 $.z [null] $.c [["X","y"]]]',
    f"b {KNN} RETURN 2 n d SORTBY d WITHSORTKEYS": "2 b:24 #36 [d 36 n 14] b:23 #49 [d 49 n 13]",
}
ERRORS = {
    "APPLY @x AS k": "Property `x` not loaded nor in pipeline",
    "SORTBY 1 @x": "Property `x` not loaded nor in schema",
    "SORTBY 1 t": "MISSING ASC or DESC after sort field (t)",
    "SORTBY 1 @t SORTBY 1 @n": "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
    "GROUPBY 1 @x": "No such property `x`",
    "GROUPBY 1 c": "Bad arguments for GROUPBY: Unknown property `c`. Did you mean `@c`?",
    "GROUPBY 1 @c REDUCE FOO 0": "No such reducer: FOO",
    "GROUPBY 1 @c REDUCE SUM 1 @x": "Property `x` not present in document or pipeline",
    "GROUPBY 1 @c REDUCE SUM 0": "Missing arguments for SUM",
    "GROUPBY 1 @c REDUCE COUNT 1 @n": "Count accepts 0 values only",
    "GROUPBY 1 @c REDUCE COUNT 0 AS c": "Property `c` specified more than once",
    "GROUPBY 1 @c REDUCE QUANTILE 2 @n 2": "Percentage must be between 0.0 and 1.0",
    "GROUPBY 1 @c LOAD 1 @t": "LOAD cannot be applied after projectors or reducers",
    "GROUPBY 1 @c APPLY @n AS k": "Property `n` not loaded nor in pipeline",
    "FOO": "Unknown argument `FOO` at position 1 for <main>",
}
"""The errors of ``FT.AGGREGATE h *`` with these options."""


def written(reply) -> str:
    """Return the items of a decoded RESP2 array in the notation of this module."""

    def word(item):
        if isinstance(item, list):
            return f"[{written(item)}]"
        return "nil" if item is None else item.decode() if isinstance(item, bytes) else str(item)

    return " ".join(map(word, reply))
