"""QNLI from GLUE's files to the table, with a tiny random BERT."""

import csv
import gzip
import io
import json
import sys

import huggingface_hub
import numpy as np
import pytest
import tokenizers
from safetensors.numpy import load_file, save_file
from scipy.special import erf, softmax

from experiments import report
from experiments.data import bert, embeddings, encoders, files, glue
from experiments.errors import UsageError

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "yes", "no", *map(str, range(20))]
CONFIG = {
    "model_type": "bert",
    "hidden_act": "gelu",
    "hidden_size": 8,
    "intermediate_size": 12,
    "layer_norm_eps": 0.01,
    "max_position_embeddings": 14,
    "num_attention_heads": 2,
    "num_hidden_layers": 2,
    "type_vocab_size": 2,
    "vocab_size": len(WORDS),
}
HEADER = "index\tquestion\tsentence\tlabel\n"
COMMAND = ["d-grab", "--parts", "training", "--tasks", "logistic", "--source", "qnli"]


def write_encoder(folder, seed=0):
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIG))
    vocabulary = {word: i for i, word in enumerate(WORDS)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.post_processor = tokenizers.processors.BertProcessing(
        ("[SEP]", 3), ("[CLS]", 2)
    )
    tokenizer.enable_padding(length=14)  # as some published tokenizers do
    tokenizer.save(str(folder / "tokenizer.json"))
    rng = np.random.default_rng(seed)
    weights = {
        name: rng.normal("LayerNorm.weight" in name, 0.4, shape).astype(np.float32)
        for name, shape in bert.weight_shapes(CONFIG).items()
    }
    save_file(weights, folder / "model.safetensors")
    return folder


@pytest.fixture
def model(tmp_path):
    return write_encoder(tmp_path / "model")


def table(questions):
    """Returns a file in which each question has one sentence of each label."""
    return HEADER + "".join(
        f"0\t{question}\t{sentence}\t{label}\n"
        for question in questions
        for sentence, label in zip(("yes", "no"), glue.LABELS, strict=True)
    )


def reference(weights, first, second):
    """BERT's pooled output in float64, for one pair without padding."""
    words = ["[CLS]", *first.split(), "[SEP]", *second.split(), "[SEP]"]
    segments = [int(i > words.index("[SEP]")) for i in range(len(words))]

    def dense(name, x):
        return x @ weights[f"{name}.weight"].T + weights[f"{name}.bias"]

    def norm(name, x):
        x = (x - x.mean(1)[:, None]) / np.sqrt(x.var(1)[:, None] + 0.01)
        return (
            x * weights[f"{name}.LayerNorm.weight"] + weights[f"{name}.LayerNorm.bias"]
        )

    x = weights["embeddings.word_embeddings.weight"][[*map(WORDS.index, words)]]
    x = (
        x.astype(np.float64)
        + weights["embeddings.token_type_embeddings.weight"][segments]
    )
    x = norm(
        "embeddings", x + weights["embeddings.position_embeddings.weight"][: len(x)]
    )
    for layer in ("encoder.layer.0", "encoder.layer.1"):
        queries, keys, values = (
            np.split(dense(f"{layer}.attention.self.{name}", x), 2, axis=1)
            for name in ("query", "key", "value")
        )
        heads = [
            softmax(query @ key.T / np.sqrt(4), axis=1) @ value
            for query, key, value in zip(queries, keys, values, strict=True)
        ]
        x = x + dense(f"{layer}.attention.output.dense", np.hstack(heads))
        x = norm(f"{layer}.attention.output", x)
        hidden = dense(f"{layer}.intermediate.dense", x)
        hidden *= (1 + erf(hidden / np.sqrt(2))) / 2
        x = norm(f"{layer}.output", x + dense(f"{layer}.output.dense", hidden))
    return np.tanh(dense("pooler.dense", x[0]))


def embed(model, pairs, cache_dir):
    return embeddings.embed(encoders.load(str(model)), pairs, cache_dir)


@pytest.mark.parametrize("original_names", [False, True])
def test_embeddings_equal_numpy(model, tmp_path, original_names):
    """Batching by length, padding, and repeated pairs change no embedding."""
    weights = load_file(model / "model.safetensors")
    if original_names:
        renamed = {
            "bert."
            + name.replace("Norm.weight", "Norm.gamma").replace(
                "Norm.bias", "Norm.beta"
            ): x
            for name, x in weights.items()
        }
        save_file(renamed | {"cls.bias": np.zeros(3)}, model / "model.safetensors")
    pairs = [
        ("1 2 3 4", "5 6 7"),
        ("1", "yes"),
        ("yes", "1"),
        ("2 3", "no"),
        ("1", "yes"),
    ]
    expected = [reference(weights, *pair) for pair in pairs]
    # The model has 14 positions, so the longer text loses its end.
    pairs.append(("1", "1 2 3 4 5 6 7 8 9 10 11 12"))
    expected.append(reference(weights, "1", "1 2 3 4 5 6 7 8 9 10"))
    np.testing.assert_allclose(embed(model, pairs, tmp_path), expected, atol=5e-6)


def test_cache_holds_each_pair_of_each_model(model, tmp_path, monkeypatch):
    computed = []
    embed_batch = embeddings._embed_batch

    def record(model, encodings, shape):
        computed.append(len(encodings))
        return embed_batch(model, encodings, shape)

    monkeypatch.setattr(embeddings, "_embed_batch", record)
    pairs = [("1", "yes"), ("2", "no")]
    first = embed(model, pairs, tmp_path)
    second = embed(model, [("3", "no"), *pairs[::-1]], tmp_path)
    np.testing.assert_array_equal(second[1:], first[::-1])
    assert computed == [2, 1]
    other = embed(write_encoder(tmp_path / "other", seed=1), pairs, tmp_path)
    assert not np.allclose(other, first)


def test_unusable_cache(model, tmp_path):
    pairs = [("1", "yes")]
    with pytest.raises(UsageError, match=r"cannot be written .* pass cache_dir"):
        embed(model, pairs, model / "config.json")
    embed(model, pairs, tmp_path)
    (path,) = tmp_path.glob("*/*.npz")
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(UsageError, match=rf"{path.name} cannot be read .* delete it"):
        embed(model, pairs, tmp_path)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"model_type": "roberta"}, "model_type 'roberta', expected 'bert'"),
        ({"hidden_act": "relu"}, "hidden_act 'relu', expected 'gelu'"),
        ({"type_vocab_size": 1}, "pairs of texts need two"),
        ({"vocab_size": 5}, "has 26 tokens, but the model has 5"),
        ({"num_hidden_layers": 3}, "has no weight encoder.layer.2"),
        ({"intermediate_size": 4}, r"intermediate.dense.weight of shape \(4, 8\)"),
        ({"num_attention_heads": 3}, "3 attention heads, which do not divide"),
    ],
)
def test_other_models_are_refused(model, change, message):
    (model / "config.json").write_text(json.dumps(CONFIG | change))
    with pytest.raises(UsageError, match=message):
        encoders.load(str(model))


@pytest.mark.parametrize("name", encoders.FILES)
def test_broken_and_missing_files_of_a_model(model, name):
    (model / name).write_text("{}")
    with pytest.raises(UsageError, match=f"{name} cannot be read|model_type None"):
        encoders.load(str(model))
    (model / name).unlink()
    with pytest.raises(UsageError, match=f"has no {name}"):
        encoders.load(str(model))


@pytest.mark.parametrize(
    "module", ["tokenizers", "safetensors.numpy", "huggingface_hub"]
)
def test_missing_package(monkeypatch, module):
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(
        UsageError, match=rf"package {module.split('.')[0]}: .*\[glue\]"
    ):
        encoders.load("no such folder")


def test_names_are_downloaded(model, monkeypatch):
    def download(name, file):
        if name != "owner/tiny":
            raise OSError("not found\nand more lines")
        return str(model / file)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    assert encoders.load("owner/tiny").digest == encoders.load(str(model)).digest
    with pytest.raises(UsageError, match=r"downloaded \(OSError: not found\): pass"):
        encoders.load("owner/other")


@pytest.mark.parametrize("folder", [".", "QNLI", "glue", "glue/QNLI"])
def test_files_of_glue(tmp_path, folder):
    """Quotation marks are text, and only line feeds end a row."""
    (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    train = f'{HEADER}0\t"Who?\tA\u2028b.\tnot_entailment\n1\tWhy?\tSo."\tentailment\n'
    (tmp_path / folder / "train.tsv.gz").write_bytes(gzip.compress(train.encode()))
    (tmp_path / folder / "dev.tsv").write_text(
        table(["3"]), "utf-8-sig", newline="\r\n"
    )
    split = glue.load_qnli(tmp_path)
    assert split.train.texts == [('"Who?', "A\u2028b."), ("Why?", 'So."')]
    assert split.train.labels.tolist() == [1, 0]
    assert split.test.texts == [("3", "yes"), ("3", "no")]


PAIRS = [('Who is "he"?', '"No," he said; 1,000 left.'), ("1,5", '"S\xed."')]


def as_spreadsheet(**options):
    text = io.StringIO()
    rows = [(0, *pair, label) for pair, label in zip(PAIRS, glue.LABELS, strict=True)]
    csv.writer(text, **{"delimiter": "\t"} | options).writerows([HEADER.split(), *rows])
    return text.getvalue()


PUBLISHED = HEADER + "".join(
    "\t".join(["0", *pair, label]) + "\n"
    for pair, label in zip(PAIRS, glue.LABELS, strict=True)
)
SAVED = {
    "published": PUBLISHED,
    "quotes where needed": as_spreadsheet(),
    "quotes everywhere": as_spreadsheet(quoting=csv.QUOTE_ALL),
    "commas": as_spreadsheet(delimiter=","),
    "semicolons": as_spreadsheet(delimiter=";"),
    "blank rows": "\n" + PUBLISHED.replace("\n", "\n\n\t\t\t\n \n"),
    "capitals": PUBLISHED.replace(HEADER, HEADER.title()).replace("ent\n", "ENT\n"),
    "separate accents": PUBLISHED.replace("\xed", "i\u0301"),
    "title": 'The "dev" set\n' + as_spreadsheet(),
    "empty columns": PUBLISHED.replace("\n", "\t\t\n", 2),
}


@pytest.mark.parametrize("name", SAVED)
def test_files_that_a_spreadsheet_has_saved(tmp_path, name, caplog):
    for file in "train.tsv", "dev.tsv":
        (tmp_path / file).write_bytes(SAVED[name].encode())
    texts, labels = glue.load_qnli(tmp_path).train
    assert (texts, labels.tolist()) == (PAIRS, [0, 1])
    assert not caplog.messages


@pytest.mark.parametrize(
    ("questions", "first", "message"),
    [
        (['"Well, why?"'], "Well, why?", "only around whole cells"),
        (['"A ""b""?"', 'A "c"?'], '"A ""b""?"', "all are read as text"),
    ],
)
def test_unclear_quotation_marks_get_a_warning(
    tmp_path, caplog, questions, first, message
):
    for file in "train.tsv", "dev.tsv":
        (tmp_path / file).write_text(table(questions))
    assert glue.load_qnli(tmp_path).train.texts[0] == (first, "yes")
    assert message in caplog.text


def test_folder_of_qnli_comes_before_other_tasks(tmp_path):
    (tmp_path / "dev.tsv").write_text("sentence\tlabel\nfine\t1\n")
    (tmp_path / "QNLI").mkdir()
    (tmp_path / "QNLI/dev.tsv").write_text(table(range(2)))
    assert len(glue.load_qnli(tmp_path, 0.5).train.texts) == 2


def test_division_keeps_questions_apart(tmp_path):
    (tmp_path / "qnli_dev.tsv").write_text(table(range(20)))
    train, test, _ = glue.load_qnli(tmp_path, hold_out=0.25)
    assert (len(train.texts), len(test.texts)) == (30, 10)
    assert not dict(train.texts).keys() & dict(test.texts).keys()
    for pairs in train, test:
        assert pairs.labels.tolist() == [text == "no" for _, text in pairs.texts]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HEADER, "is not a labeled file of QNLI"),
        ("index\tquestion\tsentence\n0\ta\tb\n", "is not a labeled file of QNLI"),
        (table("a") + "2\ta\tb\t1\n", "line 4: expected 4 cells"),
        (table("a") + "2\ta\n", "line 4: expected 4 cells"),
        (table(range(100)), "larger than the limit"),
    ],
    ids=["empty", "no labels", "other label", "short row", "too large"],
)
def test_broken_files_of_glue(tmp_path, monkeypatch, text, message):
    monkeypatch.setattr(files, "MAX_DATA_BYTES", 1024)
    (tmp_path / "dev.tsv.gz").write_bytes(gzip.compress(text.encode()))
    with pytest.raises(UsageError, match=message):
        glue.load_qnli(tmp_path, 0.5)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "holds no train.tsv of QNLI .* or pass --hold-out"),
        (["--hold-out", "1"], "--hold-out 1.0 must be a fraction"),
        (["--hold-out", "0.001"], "--hold-out 0.001 must be a fraction"),
        (["--hold-out", "nan"], "--hold-out nan must be a fraction"),
        (["--hold-out", "0.5"], "--encoder '.' has no config.json"),
        (["--source", "a9a"], "--encoder . applies only to QNLI"),
    ],
)
def test_bad_options(fails, tmp_path, arguments, message):
    (tmp_path / "dev.tsv").write_text(table(range(20)))
    # With a folder as the encoder, nothing is downloaded even if a check is missing.
    fails(message, *COMMAND, "--data-dir", ".", "--encoder", ".", *arguments)


def test_command(run, model, tmp_path, monkeypatch):
    """The table states the settings, and has the best and the published rate."""
    # The tiny random model hides the label; the sentence's token reveals it.
    monkeypatch.setattr(
        bert,
        "pooled_output",
        lambda model, tokens, *_: np.eye(2, dtype="f")[tokens[:, 3] % 2],
    )
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "caches"))
    (tmp_path / "dev.tsv").write_text(table(range(20)))
    arguments = ["--data-dir", ".", "--hold-out", "0.25", "--encoder", "model"]
    arguments += ["--examples", "24", "--workers", "2", "--methods", "D-GraB"]
    arguments += ["--epochs", "3", "--seeds", "2", "--rates", "1e-4", "0.05", "0.01"]
    out = run(*COMMAND, *arguments)
    text = (out / "logistic_qnli.md").read_text("utf-8").partition("<!--")[0]
    facts = ["25% of its questions held out", "10 test pairs", "encoder model"]
    facts += ["24 training examples", "workers is 2,"]
    facts += ["momentum 0.9", "epoch 3", "2 seeds"]
    assert [fact for fact in facts if fact not in text] == []
    rows = [line.split(" | ") for line in text.splitlines() if line.startswith("| D-")]
    assert [(row[0], row[-1]) for row in rows] == [
        ("| D-GraB, 2 workers", "0.05\\* |"),
        ("| D-RR, 2 workers", "0.05\\* |"),
        ("| D-GraB, 2 workers, published rate", "0.0001 |"),
        ("| D-RR, 2 workers, published rate", "0.0001 |"),
    ]
    curves = report.read_csv(out / "logistic_qnli.csv")
    accuracies = [
        float(row["test_accuracy"])
        for row in curves
        if (row["method"], row["rate"], row["epoch"]) == ("D-GraB", "0.05", "3")
    ]
    assert accuracies == [100, 100]
    assert rows[0][4] == "100.0 ± 0.0"
    # The table of all rates agrees with the table of the chosen ones.
    by_rate = (out / "logistic_qnli_rates.md").read_text("utf-8")
    assert f"| 0.05, 2 workers | {rows[0][1]} | {rows[1][1]} |" in by_rate
    # Examples that the run does not use are not embedded.
    (folder,) = (tmp_path / "caches/decentral_jax/embeddings").iterdir()
    assert len(embeddings._read_cache(folder)) == 24 + 10
