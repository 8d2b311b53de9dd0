"""zarr, xarray, pyarrow and pandas on ``swarmcache://`` URLs."""

import asyncio
import gc
import os
import pickle
from contextlib import AsyncExitStack

import pytest

from swarmcache.tools.fsspec import SwarmcacheFileSystem
from tests.support.local_daemons import LocalDaemons

pytestmark = [pytest.mark.libraries, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("libraries")) as local:
        local.start_tracker()
        yield local.start_daemon()


@pytest.fixture
def url(node, tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(node.socket))
    SwarmcacheFileSystem.clear_instance_cache()
    yield f"swarmcache://{tmp_path}"
    for fs in SwarmcacheFileSystem._cache.values():
        fs.client.close()
    SwarmcacheFileSystem.clear_instance_cache()


def test_zarr_writes_a_sharded_array_and_reads_a_part(url, tmp_path):
    import numpy as np
    import zarr

    (tmp_path / "run1").mkdir()
    values = np.arange(64).reshape(8, 8)
    options = {"storage_options": {"auto_mkdir": True}, "overwrite": True}

    zarr.create_array(f"{url}/run[1]", data=values, chunks=(2, 2), shards=(4, 8), **options)

    part = zarr.open_array(f"{url}/run[1]", mode="r", storage_options={"strict": True})[3:5, 2:4]
    assert part.tolist() == values[3:5, 2:4].tolist()
    assert zarr.open_array(tmp_path / "run[1]")[:].tolist() == values.tolist()
    assert sorted(os.listdir(tmp_path)) == ["run1", "run[1]"]


def test_a_lazy_dataset_of_xarray_can_be_pickled(url):
    import fsspec
    import xarray as xr

    data = xr.Dataset({"t": ("x", [1.0, 2.0, 3.0])})
    with fsspec.open(f"{url}/data.nc", "wb") as file:
        file.write(data.to_netcdf(engine="h5netcdf"))

    with fsspec.open(f"{url}/data.nc") as file, xr.open_dataset(file, engine="h5netcdf") as lazy:
        pickled = pickle.dumps(lazy)

    with pickle.loads(pickled) as other:
        assert other.identical(data)


def test_pyarrow_takes_both_spellings_of_the_manual(url, tmp_path):
    import fsspec
    import pyarrow as pa
    import pyarrow.parquet as pq

    table = pa.table({"n": [1, 2, 3]})

    pq.write_table(table, f"fsspec+{url}/x.parquet")

    assert pq.read_table(f"fsspec+{url}/x.parquet") == table
    assert pq.read_table(str(tmp_path), filesystem=fsspec.filesystem("swarmcache")) == table


def test_a_parquet_writer_that_is_left_open_gets_its_footer(url):
    import fsspec
    import pyarrow as pa
    import pyarrow.parquet as pq

    table, fs = pa.table({"n": [1, 2, 3]}), fsspec.filesystem("swarmcache")

    with fs.transaction:  # ends like the program
        writer = pq.ParquetWriter(f"{url}/x.parquet", table.schema, filesystem=fs)
        writer.write_table(table)

    assert pq.read_table(f"fsspec+{url}/x.parquet") == table


def test_a_failure_in_pandas_publishes_no_partial_file(url, tmp_path):
    import pandas as pd
    import pyarrow as pa
    import pyarrow.parquet as pq

    good = pd.DataFrame({"n": [1, 2]})
    good.to_pickle(f"{url}/x.pkl.gz")
    good.to_parquet(f"{url}/x.parquet")

    with pytest.raises(TypeError, match="cannot pickle"):
        pd.DataFrame({"n": [(n for n in ())]}).to_pickle(f"{url}/x.pkl.gz")
    with pytest.raises(pa.ArrowException):  # before the first byte
        pd.DataFrame({"n": [{}]}).to_parquet(f"{url}/empty.parquet")
    with pytest.raises(pa.ArrowException):  # after it
        times = pd.DataFrame({"n": [pd.Timestamp(1)]})
        pq.write_table(pa.table(times), f"fsspec+{url}/x.parquet", coerce_timestamps="ms")

    gc.collect()

    assert pd.read_pickle(f"{url}/x.pkl.gz").equals(good)
    assert pd.read_parquet(f"{url}/x.parquet").equals(good)
    assert sorted(os.listdir(tmp_path)) == ["x.parquet", "x.pkl.gz"]


def test_pandas_saves_in_an_except_clause_after_pyarrow_was_interrupted(url, tmp_path):
    import pandas as pd
    import pyarrow as pa
    import pyarrow.parquet as pq

    table = pa.table(frame := pd.DataFrame({"n": [1, 2]}))

    async def fail():
        async with AsyncExitStack() as stack:
            writer = pq.ParquetWriter(f"fsspec+{url}/half.parquet", table.schema)
            stack.enter_context(writer).write_table(table)
            raise KeyError

    try:
        asyncio.run(fail())
    except KeyError:
        frame.to_csv(f"{url}/x.csv.gz", index=False)
        frame.to_parquet(f"{url}/x.parquet")

    assert sorted(os.listdir(tmp_path)) == ["x.csv.gz", "x.parquet"]
    assert pd.read_csv(tmp_path / "x.csv.gz").equals(frame)
    assert pd.read_parquet(tmp_path / "x.parquet").equals(frame)
