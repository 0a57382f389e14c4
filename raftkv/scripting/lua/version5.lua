-- Corrections from cluster version 5 on. They are separate because entries of version 4 must execute exactly the
-- instructions of the other files.

local core = ...

-- `sorted_keys` in base.lua precedes the declaration of the local `with_holes`, so it reads the global of that name.
local set_tables_with_holes = core.set_tables_with_holes

function core.set_tables_with_holes(tables)
  with_holes = tables or false
  set_tables_with_holes(tables)
end

with_holes = false
