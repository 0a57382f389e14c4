-- Charges `next` for the empty slots that it passes over in a large table from which entries were removed.
--
-- Lua does not shrink such a table and does not reveal its capacity. So a sample of the removals counts the entries of
-- the table, and the largest count serves as an estimate of the capacity.

local core = ...
local spend, type, next, rawget, setmetatable = core.spend, type, next, rawget, setmetatable

local LARGE = 256 -- a table with at least this many entries is tracked
local REMOVALS = 251 -- one removal in this many is sampled
local STARTS = 256 -- traversals between two checks of how many entries are left
local SLOTS_PER_STEP = 6
local WEAK_KEYS = { __mode = "k" }

local tracked -- maps each tracked table to its record
local removals = 0

local function track(tables)
  tracked = tables
  core.set_tables_with_holes(tables)
end

local function forget()
  removals = 0
  track(nil)
end

local function count_entries(table, most)
  local count = 0
  for _ in next, table do
    count = count + 1
    if count == most then break end
  end
  return count
end

local function measure(table)
  local record = tracked and tracked[table]
  if record then
    record.due = record.due - REMOVALS
    if record.due > 0 then return end
    spend(record.capacity / SLOTS_PER_STEP)
  end
  local count = count_entries(table)
  if not record then
    if count < LARGE then return end
    record = { capacity = count, starts = 0, spacing = 0, drained = 0, first = false, is_list = #table * 2 >= count }
    if not tracked then track(setmetatable({}, WEAK_KEYS)) end
    tracked[table] = record
  end
  if count > record.capacity then record.capacity = count end
  record.due = record.capacity
end

function core.note_removal(table)
  if removals == 0 then core.undo_later(forget) end
  removals = removals + 1
  if removals % REMOVALS == 0 and type(table) == "table" then measure(table) end
end
core.environment["(removal)"] = core.note_removal

-- A table with dead keys is resized at points that depend on addresses, so `tracked` is rebuilt after each collection.
function core.after_collection()
  if not tracked then return end
  local old = tracked
  track(setmetatable({}, WEAK_KEYS))
  for table, record in next, old do tracked[table] = record end
end

-- An estimate of the empty slots before the first key of a table.
local function leading_slots(table, record, first)
  if first == 1 and record.is_list then return 0 end
  record.starts = record.starts + 1
  if record.starts % STARTS == 0 then
    local count = count_entries(table, 4 * STARTS)
    record.spacing = count < 4 * STARTS and record.capacity / (count + 1) or 0
  end
  if record.first and rawget(table, record.first) == nil and record.drained < record.capacity then
    record.drained = record.drained + 1 -- the script removes the keys in the order of the slots
  end
  record.first = first
  if type(first) == "number" and first > 0 and first <= record.capacity and next(table, first) == first + 1 then
    return first -- in the array part
  end
  return record.drained + record.spacing
end

-- Charges for a call of `next(table, key)`. Takes the results of that call and returns them unchanged.
function core.charge_next(table, key, found, ...)
  local record = tracked[table]
  if found == nil then
    record.drained = 0
    spend(record.capacity / SLOTS_PER_STEP)
  elseif key == nil then
    spend(leading_slots(table, record, found) / SLOTS_PER_STEP)
  end
  return found, ...
end
