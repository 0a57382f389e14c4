-- The keys of a map may be tables (base.lua).
local get_stored, stored_key = rawget, core.stored_key

function rawget(table, key) return get_stored(table, key) or get_stored(table, stored_key(key)) end

function map_at(data, at, count)
  local map, key, value = {}, nil, nil
  for _ = 1, count do
    key, at = value_at(data, at)
    value, at = value_at(data, at)
    if key == nil or key ~= key then error(key and "table index is NaN" or "table index is nil", 0) end
    map[core.key_to_store(map, key)] = value
  end
  return map, at
end
