local COMPILER_FACTOR = 16 -- as in commands/scripts/runtime.py
local compile_unchecked = compile

function compile(code, name)
  core.export(COMPILER_FACTOR * #code)
  return compile_unchecked(code, name)
end

-- ------------------------------------------------------------ objects as keys
-- When a table is resized depends on where its keys are placed, and so do `#t` and the size of the heap. A script's table
-- therefore stores a number in place of each object key: the serial, moved into a range that scripts have no use for.
local OFFSET, SCALE = 6180339887498949, 2 ^ -900
local METATABLES_MAX = 100 -- as far as Lua follows __index and __newindex
local environment = core.environment

local function stored_key(key)
  local serial = serials[key]
  return serial and (serial - OFFSET) * SCALE or key
end

local function object_of(key) return type(key) == "number" and objects[key / SCALE + OFFSET] end

-- The guard of `table[key]` (bytecode.py) returns true if it has done the instruction's work.
local function get(table, key)
  if not serials[key] then return end
  key = stored_key(key)
  for _ = 1, METATABLES_MAX do
    if type(table) ~= "table" then return end
    local value, meta = rawget(table, key), raw_metatable(table)
    if value ~= nil then return true, value end
    table = meta and rawget(meta, "__index")
  end
end

local function unguard_reads() environment["(get)"] = false end
unguard_reads()

local function key_to_store(table, key)
  if not KEY_GUARDS[type(key)] then return key end
  if not environment["(get)"] then
    environment["(get)"] = get
    core.undo_later(unguard_reads)
  end
  note_object_key(table, key)
  return stored_key(key)
end

-- Lua cannot be left to call __newindex, because it first reserves a slot for the key. This guard returns the call that
-- stores the value, so that its caller is the script, as `error(message, 2)` expects.
local function set(table, key, value)
  if type(table) ~= "table" then return end
  local stored = key_to_store(table, key)
  for _ = 1, METATABLES_MAX do
    local meta = raw_metatable(table)
    local target = meta and rawget(meta, "__newindex")
    if target == nil or rawget(table, stored) ~= nil then
      if value == nil then core.note_removal(table) end
      return rawset, table, stored, value
    elseif type(target) == "function" then
      return target, table, key, value
    elseif type(target) ~= "table" then
      fail("attempt to index a " .. type(target) .. " value")
    end
    table = target
  end
  fail("loop in settable")
end

for kind in next, KEY_GUARDS do KEY_GUARDS[kind] = set end
core.stored_key, core.key_to_store = stored_key, key_to_store

function G.rawget(...)
  local table, key = ...
  if select("#", ...) < 2 then return rawget(...) end
  return rawget(real[table] or table, stored_key(key))
end

function G.rawset(...)
  local table, key, value = ...
  if select("#", ...) < 3 then return rawset(...) end
  if real[table] then core.refuse_write() end
  if value == nil then core.note_removal(table) end
  return rawset(table, key_to_store(table, key), value)
end

local sorted_stored_keys, next_stored = sorted_keys, sorted_next

-- Objects come last.
function sorted_keys(table, current)
  if object_of(current) then next(table, current) end -- fails unless it has been a key
  local order, keys, last = sorted_stored_keys(table, current), {}, {}
  for _, key in ipairs(order.keys) do
    local list = object_of(key) and last or keys
    list[#list + 1] = key
  end
  for at = 1, #last do keys[#keys + 1] = last[at] end
  for at = 1, #keys do order.places[keys[at]] = at end
  order.keys = keys
  return order
end

function sorted_next(table, key)
  if KEY_GUARDS[type(key)] then serial_of(key) end
  local found, value = next_stored(table, stored_key(key))
  if found == nil then return nil end
  return object_of(found) or found, value
end
