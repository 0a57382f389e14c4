"""Invalid definitions of search indexes, with the errors that Redis Stack 7.4 gives while :data:`SETUP` is in place."""

SETUP = ("FT.CREATE idx SCHEMA t TEXT g TAG n NUMERIC", "FT.ALIASADD other idx")
_MISSING = "Expected an argument, but none provided"
_WRONG_TYPE = "Could not convert argument to expected type"
_CREATE = {
    "FOO 1 SCHEMA a TAG": "Unknown argument `FOO`",
    "ON FOO SCHEMA a TAG": "Invalid rule type: FOO",
    "ON HASH PREFIX 1 a": "No schema found",
    "ON HASH SCHEMA": "Fields arguments are missing",
    "PREFIX x a SCHEMA a TAG": f"Bad arguments for PREFIX: {_WRONG_TYPE}",
    "PREFIX 9 a SCHEMA a TAG": f"Bad arguments for PREFIX: {_MISSING}",
    "STOPWORDS -1 SCHEMA a TAG": "Bad arguments for STOPWORDS: Value is outside acceptable bounds",
    "SCORE 2 SCHEMA a TAG": "Invalid score",
    "ON HASH SCORE": f"Bad arguments for SCORE: {_MISSING}",
    "LANGUAGE foo SCHEMA a TAG": "Invalid language",
    "FILTER foo(1) SCHEMA a TAG": "Unknown function name 'foo'",
    "SCHEMA a TAG b": "Field `b` does not have a type",
    "SCHEMA a TAG b AS": "AS requires an argument",
    "SCHEMA a FOO": "Invalid field type for field `a`",
    "SCHEMA a TAG a TEXT": "Duplicate field in schema - a",
    "SCHEMA a TAG SEPARATOR ab": "Tag separator must be a single character. Got `ab`",
    "SCHEMA a TAG SEPARATOR": "SEPARATOR requires an argument",
    "SCHEMA a TEXT WEIGHT x": f"Bad arguments for weight: {_WRONG_TYPE}",
    "SCHEMA a NUMERIC INDEXEMPTY": "Field `INDEXEMPTY` does not have a type",
    "SCHEMA a VECTOR": f"Bad arguments for vector similarity algorithm: {_MISSING}",
    "SCHEMA a VECTOR FOO 2 a b": "Bad arguments for vector similarity algorithm: Unknown argument",
    "SCHEMA a VECTOR FLAT x": f"Bad arguments for vector similarity number of parameters: {_WRONG_TYPE}",
    "SCHEMA a VECTOR FLAT 6 TYPE FLOAT32 DIM 2": "Expected 6 parameters but got 4",
    "SCHEMA a VECTOR FLAT 2 M 10": "Bad arguments for algorithm FLAT: M",
    "SCHEMA a VECTOR HNSW 2 DIM 2": "Missing mandatory parameter: cannot create HNSW index without specifying TYPE argument",
}
ERRORS = {
    **{f"FT.CREATE x {arguments}": error for arguments, error in _CREATE.items()},
    SETUP[0]: "Index already exists",
    "FT.ALTER idx SCHEMA ADD x TAG t TAG": "Duplicate field in schema - t",
    "FT.ALTER idx SCHEMA FOO a TAG": "Unknown action passed to ALTER SCHEMA",
    "FT.ALTER idx FOO ADD a TAG": "ALTER must be followed by SCHEMA",
    "FT.ALTER idx SKIPINITIALSCAN SCHEMA ADD": "No fields provided",
    "FT.ALIASADD other idx": "Alias already exists",
    "FT.ALIASADD third other": "Unknown index name (or name is an alias itself)",
    "FT.ALIASUPDATE other x": "Unknown index name (or name is an alias itself)",
    "FT.ALIASDEL x": "Alias does not exist",
    "FT.TAGVALS other t": "Not a tag field",
    "FT.TAGVALS idx x": "No such field",
    "FT.SEARCH x *": "x: no such index",
}
FULL = (
    "FT.CREATE full PREFIX 1 a: NOOFFSETS NOFREQS MAXTEXTFIELDS STOPWORDS 1 x FILTER 1==1 LANGUAGE german "
    "LANGUAGE_FIELD l SCORE 0.5 SCORE_FIELD s PAYLOAD_FIELD p SCHEMA t TEXT NOSTEM WITHSUFFIXTRIE INDEXEMPTY "
    "INDEXMISSING SORTABLE UNF g TAG CASESENSITIVE SORTABLE n NUMERIC SORTABLE NOINDEX place GEO shape GEOSHAPE FLAT "
    "v VECTOR HNSW 8 TYPE FLOAT16 DIM 2 DISTANCE_METRIC L2 M 8"
)
"""A valid definition with most options."""
