"""An ordinary ``LightningCLI`` program: fine-tunes the last layer of an encoder to name a city."""

import json
from pathlib import Path

import lightning
import torch
from lightning.pytorch.cli import LightningCLI
from transformers import AutoModelForSequenceClassification, AutoTokenizer


class Classifier(lightning.LightningModule):
    def __init__(self, pretrained: str, classes: int, rate: float):
        super().__init__()
        self.save_hyperparameters()
        self.net = AutoModelForSequenceClassification.from_pretrained(
            pretrained, num_labels=classes
        ).train()
        self.net.base_model.requires_grad_(False).encoder.layer[-1].requires_grad_(True)

    def training_step(self, batch, index):
        loss = self.net(**batch).loss
        self.log("loss", loss)
        return loss

    def validation_step(self, batch, index):
        self.log("eval_loss", self.net(**batch).loss, sync_dist=True)

    def configure_optimizers(self):
        trained = [one for one in self.parameters() if one.requires_grad]
        return torch.optim.AdamW(trained, lr=self.hparams.rate)


class Orders(lightning.LightningDataModule):
    def __init__(self, folder: str, pretrained: str, batch_size: int):
        super().__init__()
        self.folder, self.batch_size = Path(folder), batch_size
        self.tokenizer = AutoTokenizer.from_pretrained(pretrained)

    def collate(self, rows):
        batch = self.tokenizer([row["prompt"] for row in rows], padding=True, return_tensors="pt")
        return {**batch, "labels": torch.tensor([row["label"] for row in rows])}

    def loader(self, name, shuffle):
        rows = [json.loads(line) for line in (self.folder / name).read_text().splitlines()]
        return torch.utils.data.DataLoader(
            rows, self.batch_size, shuffle=shuffle, collate_fn=self.collate
        )

    def train_dataloader(self):
        return self.loader("train.jsonl", shuffle=True)

    def val_dataloader(self):
        return self.loader("test.jsonl", shuffle=False)


if __name__ == "__main__":
    LightningCLI(Classifier, Orders)
