local ITEM_BYTES = 56 -- as in commands/request_memory.py
local finish_unchecked = finish_other

function finish_other(ok, value, kind)
  if kind == ROW and not pcall(core.export, bytes + size * ITEM_BYTES) then return finish_unchecked(false) end
  return finish_unchecked(ok, value, kind)
end
